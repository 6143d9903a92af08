//! Macros that turn a list of signatures into uses, each of which fails to compile if its item has changed.

#![allow(dead_code, reason = "it is only compiled")]

use std::panic::{RefUnwindSafe, UnwindSafe};

/// Calls each function with arguments of exactly these types. `async` is an async function whose future is `Send`, `local` one
/// whose future is `Send` only if its generic arguments are. Generic parameters follow `where`.
macro_rules! functions {
    ($($kind:ident $($path:ident)::+ ($($arg:ident: $type:ty),*) $(-> $out:ty)? $(where [$($generics:tt)*])?;)*) => {$(
        const _: () = {
            functions!(@$kind [$($($generics)*)?] ($($arg: $type),*) [$($out)?] $($path)::+($($arg),*));
        };
    )*};
    (@fn [$($generics:tt)*] $args:tt [$($out:ty)?] $call:expr) => {
        fn call<$($generics)*> $args $(-> $out)? { $call }
    };
    (@const [$($generics:tt)*] $args:tt [$($out:ty)?] $call:expr) => {
        const fn call<$($generics)*> $args $(-> $out)? { $call }
    };
    (@local [$($generics:tt)*] $args:tt [$($out:ty)?] $call:expr) => {
        async fn call<$($generics)*> $args $(-> $out)? { $call.await }
    };
    (@async [$($generics:tt)*] $args:tt [$($out:ty)?] $call:expr) => {
        fn call<$($generics)*> $args -> impl Future$(<Output = $out>)? + Send { $call }
    };
}

/// Reads each field. An `exhaustive` struct is destructured without `..`, which compiles only if a struct literal would.
macro_rules! structs {
    ($($kind:ident $($path:ident)::+ $(<$($arg:ty),*>)? { $($field:tt: $type:ty),* })*) => {$(
        const _: fn(&$($path)::+$(<$($arg),*>)?) = |value| {
            $(let _: &$type = &value.$field;)*
            structs!(@$kind value $($path)::+ { $($field: _),* });
        };
    )*};
    (@exhaustive $value:ident $pattern:pat) => { let $pattern = $value; };
    (@non_exhaustive $value:ident $($pattern:tt)*) => {};
}

/// Matches each variant with all of its fields. An `exhaustive` enum is matched without `_`. The fields of a
/// `non_exhaustive` variant end with `; ..`.
macro_rules! enums {
    ($($kind:ident $path:path { $($variant:ident $({ $($field:tt: $type:ty),* $(; $rest:tt)? })?),* })*) => {$(
        const _: fn(&$path) = |value| {
            type Enum = $path;
            $($($(if let Enum::$variant { $field: field, .. } = value {
                let _: &$type = field;
            })*)?)*
            enums!(@$kind value $(Enum::$variant { $($($field: _,)* $($rest)?)? })|*);
        };
    )*};
    (@exhaustive $value:ident $variants:pat) => { let ($variants) = $value; };
    (@non_exhaustive $value:ident $variants:pat) => { let _ = matches!($value, $variants); };
}

/// Requires each type to implement these traits.
macro_rules! implements {
    ($($type:ty: [$($bounds:tt)*] $(where [$($generics:tt)*])?;)*) => {$(
        const _: () = {
            fn needs<Checked: $($bounds)*>() {}
            fn call<$($($generics)*)?>() {
                needs::<$type>();
            }
        };
    )*};
}

/// Requires an old and a new name to be of one type, so that all uses of the old name hold for the new one.
macro_rules! renamed {
    ($($old:ty = $new:ty;)*) => {$(
        const _: fn($old) -> $new = |same| same;
    )*};
}

/// Implements each trait twice: with its required items alone, and with its provided methods as well.
macro_rules! traits {
    ($($path:path { $($required:tt)* } provided { $($provided:tt)* })*) => {$(
        traits!(@impl $path { $($required)* });
        traits!(@impl $path { $($required)* $($provided)* });
    )*};
    (@impl $path:path {
        $(type $name:ident = $type:ty;)*
        $(fn $method:ident $args:tt $(-> $out:ty)?;)*
    }) => {
        const _: () = {
            #[derive(Clone)]
            struct Own;
            impl $path for Own {
                $(type $name = $type;)*
                $(fn $method $args $(-> $out)? { unreachable!("only compiled") })*
            }
        };
    };
}

/// Shorthands for traits that many types have together.
macro_rules! shorthands {
    ($($name:ident = [$($bounds:tt)*];)*) => {$(
        pub(super) trait $name: $($bounds)* {}
        impl<T: $($bounds)*> $name for T {}
    )*};
}

shorthands! {
    Shared = [Send + Sync + Unpin];
    Unwinds = [UnwindSafe + RefUnwindSafe];
    Plain = [Shared + Unwinds + std::fmt::Debug + Clone + Eq];
    Serde = [serde::Serialize + serde::de::DeserializeOwned];
}
