//! Makes an error that ends the program show its message.
//!
//! When `main` returns an error, Rust prints it with `Debug`, which normally gives only the variant and its fields. The message,
//! with its advice, would never be seen. So each public error type replaces `#[derive(Debug)]` by [`debug_with_message`], and
//! prints both:
//!
//! ```text
//! Error: Storage(Empty { path: "data" }): data holds no log; check the path, and that its volume is mounted
//! ```
//!
//! Only the outermost error adds its message, which includes those of its causes.

use std::cell::Cell;
use std::error::Error;
use std::fmt::{self, Write};

pub use macro_rules_attribute::apply;

pub use crate::debug_with_message;

thread_local! {
    /// Whether this thread is printing an error with [`append_message`]. Errors within that one then print only their fields.
    static IS_PRINTING_ERROR: Cell<bool> = const { Cell::new(false) };
}

/// A guard that clears [`IS_PRINTING_ERROR`] when dropped, even if the printing fails or panics.
struct OutermostError;

impl Drop for OutermostError {
    fn drop(&mut self) {
        IS_PRINTING_ERROR.set(false);
    }
}

/// Runs `write_fields`, which prints an error as `#[derive(Debug)]` would, and then appends `message` and the messages of `source`
/// and of its causes.
///
/// # Errors
/// Returns any error of the formatter.
pub fn append_message(
    f: &mut fmt::Formatter<'_>,
    message: &dyn fmt::Display,
    source: Option<&(dyn Error + 'static)>,
    write_fields: &dyn Fn(&mut fmt::Formatter<'_>) -> fmt::Result,
) -> fmt::Result {
    let is_within_another_error = IS_PRINTING_ERROR.replace(true);
    if is_within_another_error {
        return write_fields(f);
    }

    let _outermost = OutermostError;
    write_fields(f)?;

    let mut escaped = EscapeControls(f);
    write!(escaped, ": {message}")?;
    for cause in std::iter::successors(source, |&cause| cause.source()) {
        write!(escaped, ": {cause}")?;
    }
    Ok(())
}

/// A writer that escapes control characters, as `Debug` does in strings. A message may quote a path or a key, which
/// must not be able to disturb a terminal or a log.
struct EscapeControls<W>(W);

impl<W: Write> Write for EscapeControls<W> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for character in text.chars() {
            if character.is_control() {
                write!(self.0, "{}", character.escape_default())?;
            } else {
                self.0.write_char(character)?;
            }
        }
        Ok(())
    }
}

/// Implements `Debug` for an error type, to print what `#[derive(Debug)]` would, followed by the error's message.
///
/// Write `#[apply(debug_with_message)]` above the type's `derive`. The type must have no generic parameters, and each
/// tuple variant or tuple struct must have exactly one field.
///
/// For `enum Error { Closed, Full { limit: u64 } }`, the generated `fmt` passes this code to `append_message`:
///
/// ```text
/// if let Self::Closed = error { return f.write_str("Closed"); }
/// if let Self::Full { limit } = error { return f.debug_struct("Full").field("limit", limit).finish(); }
/// ```
#[macro_export]
macro_rules! debug_with_message {
    // Expansion starts at the last rule, and proceeds upwards through `@parse`, `@implement` and `@print`.
    //
    // `@print` prints one variant, or the struct, if `$error` matches it. `$path` is `Self::Variant` or `Self`, and
    // `$f` is the formatter. The three rules are for no fields, a tuple field, and named fields.
    (@print $error:ident $f:ident $name:ident [$($path:tt)*] $(;)?) => {
        if let $($path)* = $error {
            return $f.write_str(stringify!($name));
        }
    };
    (@print $error:ident $f:ident $name:ident [$($path:tt)*] ($($type:tt)*) $(;)?) => {
        if let $($path)*(field) = $error {
            return $f.debug_tuple(stringify!($name)).field(field).finish();
        }
    };
    (@print $error:ident $f:ident $name:ident [$($path:tt)*] {
        $($(#[$attribute:meta])* $visibility:vis $field:ident: $type:ty),* $(,)?
    }) => {
        if let $($path)* { $($field),* } = $error {
            return $f.debug_struct(stringify!($name))$(.field(stringify!($field), $field))*.finish();
        }
    };

    // `@implement` writes the `Debug` implementation around `$print`, the block that prints the fields.
    (@implement $name:ident |$error:ident, $f:ident| $print:block) => {
        impl ::std::fmt::Debug for $name {
            #[allow(irrefutable_let_patterns, deprecated, reason = "every variant is printed, even a sole or an old one")]
            fn fmt(&self, formatter: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                let $error = self;
                $crate::error::append_message(formatter, self, ::std::error::Error::source(self), &|$f| {
                    $print
                    Ok(())
                })
            }
        }
    };

    // `@parse` takes an enum or a struct apart, and emits one `@print` for each variant.
    (@parse $(#[$attribute:meta])* $visibility:vis enum $name:ident {
        $($(#[$variant_attribute:meta])* $variant:ident $(($($tuple:tt)*))? $({$($fields:tt)*})?),* $(,)?
    }) => {
        $crate::debug_with_message!(@implement $name |error, f| {$(
            $crate::debug_with_message!(@print error f $variant [Self::$variant] $(($($tuple)*))? $({$($fields)*})?);
        )*});
    };
    (@parse $(#[$attribute:meta])* $visibility:vis struct $name:ident $($fields:tt)*) => {
        $crate::debug_with_message!(@implement $name |error, f| {
            $crate::debug_with_message!(@print error f $name [Self] $($fields)*);
        });
    };

    // The entry point emits the type unchanged, and then parses it. The type starts with an attribute, hence the `#`.
    (# $($item:tt)*) => {
        # $($item)*
        $crate::debug_with_message!(@parse # $($item)*);
    };
}
