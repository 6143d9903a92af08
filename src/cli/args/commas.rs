//! Flags that take a comma-separated list.

/// The items of one occurrence of a flag.
pub(crate) type CommaList<T> = Vec<T>;

/// Parses the list, allowing a trailing comma. Any other empty item is rejected: it usually comes from an unset shell variable.
pub(crate) fn comma_list_parser<T>(
    item: fn(&str) -> Result<T, String>,
) -> impl Fn(&str) -> Result<CommaList<T>, String> + Clone {
    move |text| text.trim().strip_suffix(',').unwrap_or(text).split(',').map(item).collect()
}
