//! Flags that take several items with commas between them.

/// The items of one flag.
pub(crate) type Items<T> = Vec<T>;

/// Parses such items, with perhaps a comma at the end. Any other empty item is refused: an unset variable gives it.
pub(crate) fn items<T>(
    item: fn(&str) -> Result<T, String>,
) -> impl Fn(&str) -> Result<Items<T>, String> + Clone {
    move |text| text.trim().strip_suffix(',').unwrap_or(text).split(',').map(item).collect()
}
