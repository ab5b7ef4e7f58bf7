#!/usr/bin/env python3
"""Runs the comparison on small libraries that, like the real one, re-export a module of another crate."""

import os
import subprocess
import tempfile
import unittest
from pathlib import Path

from signatures import Api, Library, problems

# Each case has the source of a module in the release, its current source, and the expected problem.
BREAKS = [
    ("pub fn f() {}", "", "no longer holds: function M::f"),
    ("pub fn f() {}", "fn f() {}", "no longer holds: function M::f"),
    ("pub struct S(u8);", "pub mod m { pub struct S(u8); }", "no longer holds: struct M::S"),
    ("pub fn f(_: u8) {}", "pub fn f(_: u16) {}", "changed: signature of M::f"),
    ("pub fn f() -> Option<u8> { None }", "pub fn f() -> Option<i8> { None }", "changed: signature of M::f"),
    ("pub fn f(_: &u8) {}", "pub fn f(_: &'static u8) {}", "changed: signature of M::f"),
    ("pub fn f() {}", "pub async fn f() {}", "changed: signature of M::f"),
    ("pub fn f<T>(_: T) {}", "pub fn f<T>(_: T) where T: Send {}", "changed: signature of M::f"),
    ("pub fn f() -> impl Sized + Send {}", "pub fn f() -> impl Sized {}", "changed: signature of M::f"),
    ("pub const fn f() {}", "pub fn f() {}", "no longer holds: const fn M::f"),
    ("pub const C: u8 = 1;", "pub const C: u16 = 1;", "changed: type of M::C"),
    ("pub type T = u8;", "pub type T = u16;", "changed: type M::T"),
    ("pub struct S { pub a: u8 }", "pub struct S { pub a: u8, pub b: u8 }", "changed: fields of M::S"),
    ("pub struct S { pub a: u8 }", "pub struct S { pub a: u8, b: u8 }", "no longer holds: fields of M::S"),
    ("pub struct S {}", "pub struct S { #[doc(hidden)] pub b: u8 }", "changed: fields of M::S"),
    ("pub struct S;", "#[non_exhaustive] pub struct S;", "no longer holds: fields of M::S"),
    ("pub struct S(pub u8, u8);", "pub struct S(pub i8, u8);", "changed: type of M::S.0"),
    ("pub enum E { A }", "pub enum E { A, #[doc(hidden)] B }", "changed: variants of M::E"),
    ("pub enum E { A }", "#[non_exhaustive] pub enum E { A }", "no longer holds: variants of M::E"),
    ("pub enum E { A, B }", "pub enum E { B, A }", "changed: discriminant of M::E::A"),
    ("pub enum E { A { a: u8 } }", "pub enum E { A { a: u8, b: u8 } }", "changed: fields of M::E::A"),
    (
        "#[non_exhaustive] pub enum E { A, B }",
        "#[non_exhaustive] pub enum E { A }",
        "no longer holds: variant M::E::B",
    ),
    (
        "pub struct S; impl S { pub fn f(&self) {} }",
        "pub struct S; impl S { pub fn f(&mut self) {} }",
        "changed: signature of M::S::f",
    ),
    ("#[derive(Clone)] pub struct S;", "pub struct S;", "no longer holds: impl core::clone::Clone for M::S"),
    ("pub struct S(u8);", "pub struct S(std::rc::Rc<u8>);", "no longer holds: impl core::marker::Send for M::S"),
    (
        "pub struct S; impl From<S> for u8 { fn from(_: S) -> u8 { 0 } }",
        "pub struct S;",
        "no longer holds: impl core::convert::From<M::S> for u8",
    ),
    ("pub trait T {}", "pub trait T { fn f(&self); }", "changed: required items of M::T"),
    ("pub trait T { fn f(&self) {} }", "pub trait T { fn f(&self); }", "changed: required items of M::T"),
    ("pub trait T {}", "pub trait T: Send {}", "changed: bounds of M::T"),
    ("pub trait T {}", "pub trait T { fn f<A>(&self) {} }", "no longer holds: dyn M::T"),
    (
        "mod m { pub struct Unexported(pub u8); } pub fn f(_: m::Unexported) {}",
        "mod m { pub struct Unexported(pub i8); } pub fn f(_: m::Unexported) {}",
        "changed: type of nodenomad_model::Unexported.0",
    ),
    ("", "pub enum E { A }", "new and exhaustive: M::E"),
    ("", "mod m { pub enum Leaked { A } } pub fn f(_: m::Leaked) {}", "new and exhaustive: nodenomad_model::Leaked"),
]

COMPATIBLE = [
    ("pub fn f(a: u8) {}", "pub const fn f(b: u8) {} pub fn g() {}"),
    ("#[doc(hidden)] pub fn f() {}", ""),
    ("pub struct S { pub a: u8, b: u8 }", "#[derive(Clone)] pub struct S { pub a: u8, pub c: u8, d: u8 }"),
    ("#[non_exhaustive] pub enum E { A }", "#[non_exhaustive] pub enum E { B, A }"),
    ("pub trait T {}", "pub trait T { fn f(&self) {} }"),
    ("pub struct S; pub fn f(_: S) {}", "pub struct R; #[doc(hidden)] pub use R as S; pub fn f(_: R) {}"),
    ("pub struct S; pub fn f(_: S) {}", "mod m { pub struct S; } pub use m::*; pub fn f(_: S) {}"),
    ("mod m { pub struct Later; } pub fn f(_: m::Later) {}", "pub struct Later; pub fn f(_: Later) {}"),
    (
        "mod m { pub enum Unexported { A(u8) } } pub fn f(_: m::Unexported) {}",
        "mod m { pub enum Unexported { A(u8, u8), B } } pub fn f(_: m::Unexported) {}",
    ),
    (
        "mod m { pub struct Unexported { pub a: u8 } } pub fn f(_: m::Unexported) {}",
        "mod m { pub struct Unexported { pub a: u8, pub b: u8 } } pub fn f(_: m::Unexported) {}",
    ),
    ("pub struct S; struct P; impl From<P> for S { fn from(_: P) -> S { S } }", "pub struct S;"),
    ("", "#[non_exhaustive] pub enum E { A } #[doc(hidden)] pub enum F { A }"),
]


def library(modules: list[str]) -> Library:
    """Describes a library whose modules `model::m0`, `model::m1` and so on have these sources."""
    sources = {
        "nodenomad_model": "".join(f"pub mod m{n} {{ {source} }}\n" for n, source in enumerate(modules)),
        "nodenomad": "pub use nodenomad_model as model;",
    }
    json = "-Zunstable-options --output-format=json --document-private-items --document-hidden-items -o ."
    with tempfile.TemporaryDirectory() as folder:
        for name, source in sources.items():
            Path(folder, f"{name}.rs").write_text(source)
            options = f"{name}.rs --edition=2024 --crate-type=lib --cap-lints=allow -L . --extern nodenomad_model"
            for command in (f"rustc --emit=metadata {options}", f"rustdoc {json} {options}"):
                subprocess.run(command.split(), cwd=folder, env=os.environ | {"RUSTC_BOOTSTRAP": "1"}, check=True)
        return Library(Path(folder))


class Comparison(unittest.TestCase):
    def test_each_break_is_reported(self) -> None:
        release = Api(library([case[0] for case in BREAKS]), hidden=False)
        found = problems(release, library([case[1] for case in BREAKS]))
        headings = [problem.split("\n")[0].split(";")[0] for problem in found]
        for n, (_, current, expected) in enumerate(BREAKS):
            with self.subTest(current):
                self.assertIn(expected.replace("M::", f"model::m{n}::"), headings)

    def test_compatible_changes_pass(self) -> None:
        release = Api(library([case[0] for case in COMPATIBLE]), hidden=False)
        self.assertEqual(problems(release, library([case[1] for case in COMPATIBLE])), [])


if __name__ == "__main__":
    unittest.main()
