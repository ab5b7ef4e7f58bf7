//! Names every item of `client`, `model` and `net` that was public in a release, so that removing or renaming one
//! fails to compile. Keep the old name as a `#[doc(hidden)]` alias instead of editing these lists.
//!
//! The lists come from rustdoc's JSON output for each release, with hidden items. They check names, not signatures.

#![allow(
    dead_code,
    deprecated,
    unused_imports,
    irrefutable_let_patterns,
    reason = "this code is compiled, not run"
)]

/// Types, traits, functions, constants and modules of a module.
macro_rules! items {
    ($($module:ident)::+ : $($name:ident)+) => {
        const _: () = {
            use $($module)::+::{$($name),+};
        };
    };
}

macro_rules! fields {
    ($type:ty : $($name:tt)+) => {
        const _: fn(&$type) = |value| {
            $(let _ = &value.$name;)+
        };
    };
}

/// Variants, each with its named fields in parentheses.
macro_rules! variants {
    ($type:ty : $($name:ident $(($($field:ident)+))?)+) => {
        const _: fn(&$type) = |value| {
            type Enum = $type;
            $(if let Enum::$name { $($($field: _,)+)? .. } = value {})+
        };
    };
}

/// Methods and associated constants. Generic methods are in `generic`.
macro_rules! members {
    ($type:ty : $($name:ident)+) => {
        const _: fn() = || {
            $(let _ = <$type>::$name;)+
        };
    };
}

macro_rules! trait_members {
    ($trait:path : $($name:ident)+) => {
        const _: () = {
            fn name<T: $trait>() {
                $(let _ = <T as $trait>::$name;)+
            }
        };
    };
}

/// The generic methods that prost generates for a `oneof`.
macro_rules! oneof {
    ($type:ty) => {
        const _: fn(&$type, &mut Vec<u8>, &mut &[u8]) = |value, output, input| {
            use super::any;
            value.encode(output);
            let _ = <$type>::merge(any(), any(), any(), input, any());
        };
    };
}

mod client;
mod exhaustive;
mod first_release;
mod generic;
mod model;
mod net;

/// An argument of whatever type is needed.
fn any<T>() -> T {
    unreachable!("this code is compiled, not run")
}

/// The aliases of the first release that are more than a second name.
#[test]
fn the_accessors_of_the_first_release_use_the_renamed_field() {
    use nodenomad::model::wire::{Course, Direction, Migration};
    let mut migration = Migration::default();
    migration.set_course(Course::Undo);
    assert_eq!((migration.course(), migration.direction()), (Course::Undo, Direction::Undo));
}
