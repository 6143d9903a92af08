//! Parses flags that take a comma-separated list, such as `--servers a:7001,b:7001`.

/// The items of one occurrence of a flag. A flag that can be repeated has the type `Vec<CommaList<T>>`.
pub(crate) type CommaList<T> = Vec<T>;

/// Returns a parser for a list whose items are parsed by `item`.
///
/// A trailing comma is allowed. Any other empty item is passed to `item`, which should refuse it: such an item usually
/// comes from an unset shell variable.
pub(crate) fn comma_list_parser<T>(
    item: fn(&str) -> Result<T, String>,
) -> impl Fn(&str) -> Result<CommaList<T>, String> + Clone {
    move |text| text.trim().strip_suffix(',').unwrap_or(text).split(',').map(item).collect()
}
