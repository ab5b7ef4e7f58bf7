//! Fails to compile when a released name disappears, or when a released exhaustive type grows. `.ci/signatures`
//! compares everything else with the last release.
//!
//! `exhaustive` is generated. The other files name the items of releases 0.1.0 and 0.2.0, including those that are now
//! hidden aliases, which that script does not cover. Keep an old name as an alias instead of editing these lists.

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

/// All fields of a struct.
macro_rules! all_fields {
    ($type:ty : $($name:tt)*) => {
        const _: fn(&$type) = |value| {
            type Struct = $type;
            let Struct { $($name: _),* } = value;
        };
    };
}

/// All variants of an enum, each with all its fields in parentheses.
macro_rules! all_variants {
    ($type:ty : $($name:ident $(($($field:tt)+))?)+) => {
        const _: fn(&$type) -> bool = |value| {
            type Enum = $type;
            match value {
                $(Enum::$name { $($($field: _),+)? })|+ => true,
            }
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
