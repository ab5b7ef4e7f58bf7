#!/usr/bin/env python3
"""Compares the Rust API with that of a release. `.ci/signatures` runs this script on rustdoc's JSON output.

An API is a table of facts, such as the signature of a function or the variants of an exhaustive enum. Each fact about a
documented item of the release must still hold. The item may now be hidden, or be a `pub use` of a renamed item.

The comparison is textual, so it also reports a few compatible changes, such as a renamed type parameter. It does not
see the values of constants, whether the future of an `async fn` is `Send`, or a new major version of a dependency.
"""

import argparse
import gc
import json
import sys
import textwrap
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

Json = Any

LIBRARY = "nodenomad"
FORMAT_VERSION = 57
# Stable programs cannot name these traits.
UNSTABLE_TRAITS = ("Freeze", "UnsafeUnpin", "TrivialClone")


@dataclass(frozen=True)
class Item:
    """An item of one of the library's crates. Its ID is unique only within that crate."""

    crate: str
    id: int
    json: Json = field(compare=False, repr=False)

    @property
    def name(self) -> str:
        return str(self.json["name"])

    @property
    def kind(self) -> str:
        return str(next(iter(self.json["inner"])))

    @property
    def inner(self) -> Json:
        return self.json["inner"][self.kind]

    @property
    def internal_name(self) -> str:
        return f"{self.crate}::{self.name}"

    @property
    def is_public(self) -> bool:
        return bool(self.json["visibility"] == "public")

    @property
    def is_hidden(self) -> bool:
        return {"other": "#[doc(hidden)]"} in self.json["attrs"]


class Library:
    """The library and the crates that it re-exports, from a folder with one JSON file per crate."""

    def __init__(self, folder: Path) -> None:
        self._crates = {file.stem: json.loads(file.read_bytes()) for file in folder.glob(f"{LIBRARY}*.json")}
        self._definitions = {}
        for name, crate in self._crates.items():
            if crate["format_version"] != FORMAT_VERSION:
                sys.exit(f"error: rustdoc wrote format {crate['format_version']}; this script reads {FORMAT_VERSION}")
            for number, summary in crate["paths"].items():
                if summary["crate_id"] == 0 and number in crate["index"]:
                    self._definitions[summary["kind"], *summary["path"]] = self.item(name, int(number))

    def item(self, crate: str, number: int) -> Item:
        return Item(crate, number, self._crates[crate]["index"][str(number)])

    def children(self, parent: Item, numbers: Iterable[int]) -> list[Item]:
        return [self.item(parent.crate, number) for number in numbers]

    def resolve(self, crate: str, number: int) -> Item | str:
        """Follows a reference across crates. Returns only the path of a third-party item."""
        local = self._crates[crate]["index"].get(str(number))
        if local and local["crate_id"] == 0:
            return self.item(crate, number)
        summary = self._crates[crate]["paths"][str(number)]
        if summary["path"][0].startswith(LIBRARY):
            return self._definitions[summary["kind"], *summary["path"]]
        return "::".join(summary["path"])

    def exports(self, hidden: bool) -> list[tuple[str, Item | str]]:
        """Every public path with its item, shortest first."""
        found: list[tuple[str, Item | str]] = []
        root = self.item(LIBRARY, self._crates[LIBRARY]["root"])
        modules = deque([("", root)])
        while modules:
            prefix, module = modules.popleft()
            for name, item in sorted(self._members(module, hidden), key=lambda member: member[0]):
                found.append((prefix + name, item))
                if isinstance(item, Item) and item.kind == "module":
                    modules.append((f"{prefix}{name}::", item))
        return found

    def _members(self, module: Item, hidden: bool) -> list[tuple[str, Item | str]]:
        named: list[tuple[str, Item | str]] = []
        globbed: list[tuple[str, Item | str]] = []
        for item in self.children(module, module.inner["items"]):
            if not item.is_public or (item.is_hidden and not hidden):
                continue
            if item.kind != "use":
                named.append((item.name, item))
                continue
            target = self.resolve(item.crate, item.inner["id"])
            if item.inner["is_glob"]:
                assert isinstance(target, Item) and target.kind == "module", f"cannot expand {item.inner['source']}::*"
                globbed += self._members(target, hidden)
            elif hidden or isinstance(target, str) or not target.is_hidden:
                named.append((item.inner["name"], target))
        return named + [member for member in globbed if member[0] not in dict(named)]


class Api:
    """The facts about a library's public items, and about the unexported types in their signatures."""

    def __init__(self, library: Library, hidden: bool, release: "Api | None" = None) -> None:
        self._library = library
        self._hidden = hidden
        self.facts: dict[str, str] = {}
        self.exhaustive: dict[str, Item] = {}
        exports = library.exports(hidden)
        # An item has several paths. It gets the one that the release used, so that a rename changes no signature.
        released = set(release.names.values()) if release else set()
        self.names: dict[Item, str] = {}
        for path, item in sorted(exports, key=lambda export: export[0] not in released):
            if isinstance(item, Item):
                was_unexported = path not in released and item.internal_name in released
                self.names.setdefault(item, item.internal_name if was_unexported else path)
        self._exported = set(self.names)
        for path, item in exports:
            if isinstance(item, str):
                self.facts[f"use {path}"] = item
            else:
                self.facts[f"{item.kind} {path}"] = "exported" if item.kind == "module" else self.names[item]
        self._pending = deque(self.names)
        while self._pending:
            item = self._pending.popleft()
            self._crate = item.crate
            # A literal, a pattern and an exhaustive `match` all name the type, so an unexported type can grow.
            self._can_be_named = item in self._exported
            self._describe(item, self.names[item])

    def _describe(self, item: Item, name: str) -> None:
        inner = item.inner
        match item.kind:
            case "module":
                pass
            case "function":
                self.facts[f"signature of {name}"] = self._function(inner)
                if inner["header"]["is_const"]:
                    self.facts[f"const fn {name}"] = "const"
            case "constant" | "static" | "assoc_const":
                self.facts[f"type of {name}"] = self._type(inner["type"])
            case "struct_field":
                self.facts[f"type of {name}"] = self._type(inner)
            case "type_alias" | "assoc_type":
                value = inner["type"] and self._type(inner["type"])
                bounds = self._bounds(inner.get("bounds", []))
                self.facts[f"type {name}"] = f"{self._generics(inner['generics'])}{bounds} = {value}".strip()
            case "struct" | "variant":
                self._describe_fields(item, name)
            case "enum":
                self._describe_variants(item, name)
            case "trait":
                self._describe_trait(item, name)
            case kind:
                raise NotImplementedError(f"{name} is a {kind}")
        if item.kind in ("struct", "enum"):
            self.facts[f"parameters of {name}"] = self._generics(inner["generics"])
        if item.kind in ("struct", "enum", "trait"):
            for block in self._library.children(item, inner.get("impls") or inner.get("implementations", [])):
                self._describe_impl(block, item)

    def fields(self, item: Item) -> tuple[str, list[Item]]:
        """The form of a struct or variant, which is `unit`, `tuple` or `named`, and all its fields."""
        match item.inner["kind"]:
            case {"tuple": numbers}:
                return "tuple", self._library.children(item, numbers)
            case {"plain": {"fields": numbers}} | {"struct": {"fields": numbers}}:
                return "named", self._library.children(item, numbers)
        return "unit", []

    def variants(self, item: Item) -> list[Item]:
        return self._library.children(item, item.inner["variants"])

    def _describe_fields(self, item: Item, name: str) -> None:
        form, fields = self.fields(item)
        public = [one for one in fields if one.is_public or item.kind == "variant"]
        for one in self._visible(public):
            self._describe(one, f"{name}.{one.name}")
        if public == fields and "non_exhaustive" not in item.json["attrs"]:
            if self._can_be_named:
                self.facts[f"fields of {name}"] = f"{form}: {listed(fields)}"
            if item.kind == "struct":
                self.exhaustive[name] = item

    def _describe_variants(self, item: Item, name: str) -> None:
        variants = self.variants(item)
        for variant in self._visible(variants):
            self.facts[f"variant {name}::{variant.name}"] = "exported"
            self._describe(variant, f"{name}::{variant.name}")
        if "non_exhaustive" in item.json["attrs"]:
            return
        self.exhaustive[name] = item
        if self._can_be_named:
            self.facts[f"variants of {name}"] = listed(variants)
        if not any(self.fields(variant)[1] for variant in variants):
            # A program can read these numbers with `as`.
            number = -1
            for variant in variants:
                explicit = variant.inner["discriminant"]
                number = int(explicit["value"]) if explicit else number + 1
                self.facts[f"discriminant of {name}::{variant.name}"] = str(number)

    def _describe_trait(self, item: Item, name: str) -> None:
        inner = item.inner
        members = self._library.children(item, inner["items"])
        unsafe = "unsafe " * inner["is_unsafe"]
        self.facts[f"bounds of {name}"] = unsafe + self._generics(inner["generics"]) + self._bounds(inner["bounds"])
        self.facts[f"required items of {name}"] = listed(filter(is_required, members))
        if inner["is_dyn_compatible"]:
            self.facts[f"dyn {name}"] = "allowed"
        for member in self._visible(members):
            self._describe(member, f"{name}::{member.name}")

    def _describe_impl(self, block: Item, owner: Item) -> None:
        inner = block.inner
        if inner["blanket_impl"] or inner["is_negative"] or not self._visible([block]):
            return
        members = self._library.children(block, inner["items"])
        if not inner["trait"]:
            header = self._type(inner["for"]) + self._generics(inner["generics"])
            for member in self._visible(one for one in members if one.is_public):
                self._describe(member, f"{header}::{member.name}")
        elif all(item == owner or item in self._exported for item in self._mentioned([inner["trait"], inner["for"]])):
            trait = self._path(inner["trait"])
            if not trait.endswith(UNSTABLE_TRAITS):
                header = f"impl {trait} for {self._type(inner['for'])}"
                self.facts[header] = self._generics(inner["generics"])
                for member in members:
                    if member.kind == "assoc_type":
                        self._describe(member, f"{member.name} in {header}")

    def _visible(self, items: Iterable[Item]) -> list[Item]:
        return [item for item in items if self._hidden or not item.is_hidden]

    def _mentioned(self, value: Json) -> Iterator[Item]:
        """The library's items that occur in a type."""
        if isinstance(value, dict) and "path" in value:
            if isinstance(item := self._library.resolve(self._crate, value["id"]), Item):
                yield item
        if isinstance(value, dict | list):
            for part in value.values() if isinstance(value, dict) else value:
                yield from self._mentioned(part)

    def _function(self, inner: Json) -> str:
        header = "async " * inner["header"]["is_async"] + "unsafe " * inner["header"]["is_unsafe"]
        inputs = ("self: " * (name == "self") + self._type(type_) for name, type_ in inner["sig"]["inputs"])
        generics = self._generics(inner["generics"]) if "generics" in inner else ""
        return f"{header}fn{generics}({', '.join(inputs)}){self._output(inner['sig']['output'])}"

    def _output(self, type_: Json) -> str:
        return f" -> {self._type(type_)}" if type_ else ""

    def _type(self, type_: Json) -> str:
        match type_:
            case {"resolved_path": path}:
                return self._path(path)
            case {"generic": name} | {"primitive": name}:
                return str(name)
            case {"tuple": types}:
                return f"({''.join(f'{self._type(one)},' for one in types)})"
            case {"slice": element}:
                return f"[{self._type(element)}]"
            case {"array": array}:
                return f"[{self._type(array['type'])}; {array['len']}]"
            case {"borrowed_ref": {"lifetime": lifetime, "is_mutable": mutable, "type": target}}:
                return f"&{lifetime + ' ' if lifetime else ''}{'mut ' * mutable}{self._type(target)}"
            case {"function_pointer": function}:
                return self._function(function)
            case {"impl_trait": bounds}:
                return f"impl{self._bounds(bounds)}"
            case {"dyn_trait": {"traits": traits, "lifetime": lifetime}}:
                names = sorted(self._path(one["trait"]) for one in traits)
                return f"dyn {' + '.join(names + [lifetime] * bool(lifetime))}"
            case {"qualified_path": {"self_type": base, "name": name, "args": arguments}}:
                return f"{self._type(base)}::{name}{self._arguments(arguments)}"
        raise NotImplementedError(f"the type {type_}")

    def _path(self, path: Json) -> str:
        item = self._library.resolve(self._crate, path["id"])
        if isinstance(item, Item) and item not in self.names:
            # A program cannot name this type, but it can use the fields and methods of a value.
            self.names[item] = item.internal_name
            self._pending.append(item)
        return (self.names[item] if isinstance(item, Item) else item) + self._arguments(path["args"])

    def _arguments(self, arguments: Json) -> str:
        match arguments:
            case None:
                return ""
            case {"parenthesized": {"inputs": inputs, "output": output}}:
                return f"({', '.join(map(self._type, inputs))}){self._output(output)}"
        parts = [self._term(one) for one in arguments["angle_bracketed"]["args"]]
        for one in arguments["angle_bracketed"]["constraints"]:
            match one["binding"]:
                case {"equality": term}:
                    parts.append(f"{one['name']} = {self._term(term)}")
                case binding:
                    parts.append(one["name"] + self._bounds(binding["constraint"]))
        return f"<{', '.join(parts)}>" if parts else ""

    def _term(self, term: Json) -> str:
        if "type" in term:
            return self._type(term["type"])
        return str(term["lifetime"] if "lifetime" in term else term["const"]["expr"])

    def _bounds(self, bounds: Json) -> str:
        parts = []
        for bound in bounds:
            match bound:
                case {"trait_bound": {"trait": trait, "modifier": modifier}}:
                    parts.append("?" * (modifier == "maybe") + self._path(trait))
                case {"outlives": lifetime}:
                    parts.append(lifetime)
                case _:
                    parts.append(f"use<{', '.join(name for one in bound['use'] for name in one.values())}>")
        return f": {' + '.join(sorted(parts))}" if parts else ""

    def _generics(self, generics: Json) -> str:
        parts = []
        for parameter in generics["params"]:
            match parameter["kind"]:
                case {"type": {"is_synthetic": True}}:
                    pass  # The argument's type shows this `impl Trait`.
                case {"type": {"bounds": bounds, "default": default}}:
                    default = f" = {self._type(default)}" if default else ""
                    parts.append(parameter["name"] + self._bounds(bounds) + default)
                case {"const": {"type": type_}}:
                    parts.append(f"const {parameter['name']}: {self._type(type_)}")
                case kind:
                    parts.append(": ".join([parameter["name"], *kind["lifetime"]["outlives"]]))
        for predicate in generics["where_predicates"]:
            match predicate:
                case {"bound_predicate": {"type": type_, "bounds": bounds}}:
                    parts.append(f"where {self._type(type_)}{self._bounds(bounds)}")
                case _:
                    parts.append(f"where {predicate['lifetime_predicate']}")
        return f"<{', '.join(parts)}>" if parts else ""


def listed(items: Iterable[Item]) -> str:
    return " ".join(sorted(item.name for item in items))


def without(names: str, others: str) -> str:
    return " ".join(name for name in names.split() if name not in others.split())


def is_required(member: Item) -> bool:
    """Whether an item of a trait has no default."""
    return not member.inner[{"function": "has_body", "assoc_const": "value", "assoc_type": "type"}[member.kind]]


def problems(release: Api, library: Library) -> list[str]:
    """The breaks since the release, and the new types that could not grow later without a break."""
    current = Api(library, hidden=True, release=release)
    found = []
    for subject, was in release.facts.items():
        if subject not in current.facts:
            found.append(f"no longer holds: {subject}")
        elif (now := current.facts[subject]) != was:
            if subject.startswith(("fields of", "variants of", "required items of")):
                was, now = without(was, now), without(now, was)
            found.append(f"changed: {subject}\n    - {was}\n    + {now}")
    for name, item in Api(library, hidden=False).exhaustive.items():
        if f"parameters of {current.names[item]}" not in release.facts:
            found.append(f"new and exhaustive: {name}; mark it #[non_exhaustive], or do not export it")
    return sorted(found)


def exhaustive_rs(release: Api, version: str) -> str:
    """Rust code that compiles only while the release's exhaustive types keep their fields and variants."""

    def field_names(item: Item) -> str:
        return " ".join(one.name for one in release.fields(item)[1])

    def pattern(variant: Item) -> str:
        return f"{variant.name}({field_names(variant)})".removesuffix("()")

    types = {name: item for name, item in release.exhaustive.items() if name != item.internal_name}
    modules = sorted({name.split("::")[0] for name in types})
    lines = [
        f"//! The fields and variants of the exhaustive types of release {version}. A type that grows would break",
        "//! struct literals and `match` expressions, so it fails to compile here. Add a method or a new type instead.",
        "//!",
        "//! `.ci/signatures` generates this file from the release. Do not edit it.",
        "",
        f"use {LIBRARY}::{{{', '.join(modules)}}};",
        "",
    ]
    for name, item in sorted(types.items()):
        parameters = ["'static" if "lifetime" in one["kind"] else "()" for one in item.inner["generics"]["params"]]
        name += f"<{','.join(parameters)}>" if parameters else ""
        if item.kind == "struct":
            line = f"all_fields! {{ {name}: {field_names(item)} }}"
        else:
            line = f"all_variants! {{ {name}: {' '.join(map(pattern, release.variants(item)))} }}"
        lines += textwrap.wrap(line, width=110, break_long_words=False)
    return "\n".join(lines) + "\n"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("version", help="the version of the release")
    parser.add_argument("release", type=Path, help="the folder with the JSON files of the release")
    parser.add_argument("current", type=Path, help="the folder with the JSON files of the working tree")
    parser.add_argument("exhaustive", type=Path, help="where to write the Rust test of the exhaustive types")
    arguments = parser.parse_args()
    gc.disable()  # Garbage collection would take most of the time of parsing the JSON files.
    release = Api(Library(arguments.release), hidden=False)
    arguments.exhaustive.write_text(exhaustive_rs(release, arguments.version))
    if found := problems(release, Library(arguments.current)):
        sys.exit("\n".join([*found, f"error: the Rust API is not compatible with release {arguments.version}"]))
    print(f"{len(release.facts)} facts about {len(release.names)} items of release {arguments.version} still hold")


if __name__ == "__main__":
    main()
