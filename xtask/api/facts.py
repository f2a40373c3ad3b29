"""Turns rustdoc's JSON into facts about public items. Code that uses an item compiles for as long as its facts hold.

An addition can break such code, too. So a struct that callers can build has the fact that it "has only" its fields.
Facts name our types by a public path, never by the place of their definition, so an item may move behind a re-export.
"""

from collections import defaultdict

import probes

# Stable Rust cannot name these traits, and compilers differ in them.
UNSTABLE_TRAITS = {"Freeze", "UnsafeUnpin", "StructuralPartialEq", "TrivialClone"}
STANDARD_CRATES = {"std", "core", "alloc"}
# Modules of the standard library whose names, such as `Error`, are ambiguous without them.
QUALIFIED_MODULES = {"io", "fmt", "os", "slice", "str"}
# Marks a type without a public path. A signature gives callers its fields and methods, but no literal or pattern.
UNNAMED = "::_::"
ALIAS = "is "
REQUIRES = "requires only: "
HAS_ONLY = "has only:"


def broken(promised, current):
    """The promised facts that no longer hold, by path."""
    lost = {
        path: {fact for fact in facts if not holds(fact, current.get(path, ()))} for path, facts in promised.items()
    }
    return {path: facts for path, facts in lost.items() if facts}


def holds(fact, current):
    if fact.startswith(REQUIRES):
        return any(now.startswith(REQUIRES) and set(now.split()) <= set(fact.split()) for now in current)
    return fact in current


def newly_frozen(promised, current):
    """The paths of the new types and variants that could never gain a field or a variant once they are released."""
    return sorted(path for path, facts in current.items() if is_frozen(facts) and not is_frozen(promised.get(path, ())))


def is_frozen(facts):
    is_unit_struct = "unit" in facts and any(fact.startswith("struct") for fact in facts)
    return is_unit_struct or any(fact.startswith(HAS_ONLY) for fact in facts)


def tagged(value):
    """The variant and the content of an enum in JSON."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


def angled(parts):
    return f"<{', '.join(parts)}>" if parts else ""


class Api:
    """The public items of crates that may re-export each other. An item's key is its kind and its defining path."""

    def __init__(self, documents, promised):
        crates = [Crate(self, document) for document in documents]
        self.crate_names = {crate.name for crate in crates}
        self.items = {key: (crate, item) for crate in crates for key, item in crate.definitions()}
        self.paths = defaultdict(list)
        for crate in crates:
            self.add_path(crate.name, crate.key(crate.root))

        def preference(key, path):
            was_chosen = any(not fact.startswith(ALIAS) for fact in promised.get(path, ()))
            return not was_chosen, path.removesuffix("()") != "::".join(key[1:]), len(path), path

        self.names = {key: min(paths, key=lambda path: preference(key, path)) for key, paths in self.paths.items()}
        self.pending = list(self.paths)
        # Questions for the compiler, by path and fact.
        self.probes = {}

    def add_path(self, path, key):
        # A function may have the name of a module.
        self.paths[key].append(path + "()" * (key[0] == "function"))
        if key[0] == "module":
            for (name, _), member in self.members(key).items():
                self.add_path(f"{path}::{name}", member)

    def members(self, key):
        if key not in self.items:
            return {}
        crate, item = self.items[key]
        kind, inner = tagged(item["inner"])
        named, globbed = {}, {}
        for member in crate.items(inner["items" if kind == "module" else "variants"]):
            target = member["inner"].get("use", member)
            if target.get("is_glob"):
                globbed |= self.members(crate.key(target["id"]))
            elif target["name"]:
                found = crate.key(target["id"])
                named[target["name"], found[0] == "function"] = found
        return globbed | named

    def name(self, key):
        _, crate, *path = key
        if crate in STANDARD_CRATES:
            return f"{path[0]}::{path[-1]}" if path[0] in QUALIFIED_MODULES else path[-1]
        if crate not in self.crate_names:
            return "::".join(key[1:])
        if key not in self.names:
            self.names[key] = crate + UNNAMED + path[-1]
            self.pending.append(key)
        return self.names[key]

    def all_facts(self, libraries):
        """The facts that rustdoc shows, and those that the compiler confirms for the compiled `libraries`."""
        facts = self.facts()
        for path, fact in probes.compiling(self.probes, libraries):
            facts[path].add(fact)
        return facts

    def facts(self):
        facts = defaultdict(set)
        while self.pending:
            key = self.pending.pop()
            name = self.name(key)
            for path in self.paths[key]:
                if key[0] == "module":
                    facts[path].add("mod")
                elif path != name:
                    facts[path].add(ALIAS + name)
            if key[0] != "module" and key in self.items:
                crate, item = self.items[key]
                for path, fact in crate.describe(name, item):
                    facts[path].add(fact)
        return dict(facts)


class Crate:
    """One JSON document. Its ids are valid only within that document."""

    def __init__(self, api, document):
        self.api, self.index, self.paths, self.root = api, document["index"], document["paths"], document["root"]
        self.name = self.index[str(self.root)]["name"]
        self.self_type = None

    def items(self, ids):
        """The public items among these ids. Variants and the members of traits have no visibility of their own."""
        found = (self.index.get(str(number)) for number in ids)
        return [item for item in found if item and item["visibility"] in ("public", "default")]

    def definitions(self):
        return ((self.key(item["id"]), item) for item in self.index.values() if item["crate_id"] == 0)

    def key(self, number):
        if summary := self.paths.get(str(number)):
            return summary["kind"], *summary["path"]
        if item := self.index.get(str(number)):
            return tagged(item["inner"])[0], self.name, str(number), item["name"]
        return "hidden", self.name, "Hidden"

    def describe(self, path, item):
        """Yields the facts of an item and its members, each with its path."""
        kind, inner = tagged(item["inner"])
        # rustdoc leaves out the auto traits of a hidden type.
        if kind in ("struct", "enum") and {"other": "#[doc(hidden)]"} in item["attrs"]:
            self.api.probes |= {(path, f"impl {name}"): probes.implements(path, name) for name in probes.AUTO_TRAITS}
        match kind:
            case "function":
                yield path, self.function(inner, self.generics(inner["generics"]))
                if inner["header"]["is_async"] or "impl " in self.type(inner["sig"]["output"]):
                    self.api.probes[path, "result is Send"] = probes.result_is_send(path, len(inner["sig"]["inputs"]))
                if inner["header"]["is_const"]:
                    yield path, "const"
            case "constant" | "assoc_const":
                yield path, f"const {self.type(inner['type'])}"
            case "static":
                yield path, f"static {'mut ' * inner['is_mutable']}{self.type(inner['type'])}"
            case "type_alias" | "assoc_type":
                bounds = f": {self.bounds(inner['bounds'])}" if inner.get("bounds") else ""
                yield path, f"type{self.generics(inner['generics'])}{bounds} = {self.type(inner['type'])}"
            case "struct":
                yield path, f"struct{self.generics(inner['generics'])}"
                yield from self.fields(path, item, inner["kind"])
                yield from self.impls(path, inner["impls"])
            case "enum":
                yield from self.enum(path, item, inner)
                yield from self.impls(path, inner["impls"])
            case "trait":
                yield from self.trait(path, inner)
            case "macro" | "variant":
                yield path, kind
            case _:
                raise NotImplementedError(f"{path} is a {kind}")

    def fields(self, path, item, shape):
        kind, inner = tagged(shape)
        ids = inner or []
        if inner and kind != "tuple":
            ids = inner["fields"] + [None] * inner["has_stripped_fields"]
        fields = {field["name"]: field["inner"]["struct_field"] for field in self.items(ids)}
        for name, field in fields.items():
            yield path, f".{name}: {self.type(field)}"
        if len(fields) == len(ids) and "non_exhaustive" not in item["attrs"] and UNNAMED not in path:
            yield path, "unit" if inner is None else " ".join([HAS_ONLY, *sorted(fields)])

    def enum(self, path, item, inner):
        yield path, f"enum{self.generics(inner['generics'])}"
        if UNNAMED in path:
            return
        variants = self.items(inner["variants"])
        if not inner["has_stripped_variants"] and "non_exhaustive" not in item["attrs"]:
            yield path, " ".join([HAS_ONLY, *sorted(variant["name"] for variant in variants)])
        can_be_cast, number = all(variant["inner"]["variant"]["kind"] == "plain" for variant in variants), -1
        for variant in variants:
            name, content = f"{path}::{variant['name']}", variant["inner"]["variant"]
            number = int(content["discriminant"]["value"]) if content["discriminant"] else number + 1
            yield name, f"variant {number}" if can_be_cast else "variant"
            yield from self.fields(name, variant, content["kind"])

    def trait(self, path, inner):
        bounds = f": {self.bounds(inner['bounds'])}" if inner["bounds"] else ""
        yield path, f"{'unsafe ' * inner['is_unsafe']}trait{self.generics(inner['generics'])}{bounds}"
        if inner["is_dyn_compatible"]:
            yield path, "dyn compatible"
        required = []
        for member in self.items(inner["items"]):
            yield from self.describe(f"{path}::{member['name']}", member)
            content = tagged(member["inner"])[1]
            if not content.get("has_body") and not content.get("value"):
                required.append(member["name"])
        yield path, REQUIRES + " ".join(sorted(required))
        yield from self.impls(path, inner["implementations"])

    def impls(self, path, ids):
        for impl in (item["inner"]["impl"] for item in self.items(ids)):
            if impl["blanket_impl"] or impl["is_negative"] or not self.is_usable(impl, path):
                continue
            self.self_type = self.type(impl["for"])
            trait = f" {self.path(impl['trait'])}" if impl["trait"] else ""
            target = "" if self.self_type == path else f" for {self.self_type.replace(path + '<', 'Self<')}"
            head = f"impl{self.generics(impl['generics'])}{trait}{target}"
            if trait:
                yield path, head
            for member in self.items(impl["items"]):
                if not trait:
                    for name, fact in self.describe(f"{path}::{member['name']}", member):
                        yield name, fact if head == "impl" else f"{fact} in {head}"
                elif assigned := member["inner"].get("assoc_type"):
                    yield path, f"{head} with {member['name']} = {self.type(assigned['type'])}"
            self.self_type = None

    def is_usable(self, impl, path):
        """False if the impl needs a trait or another type that callers cannot name."""
        trait = impl["trait"]
        if not trait:
            return True
        arguments = (trait["args"] or {}).get("angle_bracketed", {}).get("args", [])
        types = [impl["for"], *(argument.get("type", {}) for argument in arguments)]
        keys = [self.key(named["id"]) for named in [trait, *(each.get("resolved_path") for each in types)] if named]
        return keys[0][-1] not in UNSTABLE_TRAITS and all(
            key[1] not in self.api.crate_names or self.api.paths.get(key) or self.api.names.get(key) == path
            for key in keys
        )

    def function(self, function, generics):
        header, signature = function["header"], function["sig"]
        inputs = ", ".join("self: " * (name == "self") + self.type(each) for name, each in signature["inputs"])
        if self.self_type:
            for reference in "", "&", "&mut ":
                inputs = inputs.replace(f"self: {reference}{self.self_type}", f"{reference}self")
        qualifiers = "async " * header["is_async"] + "unsafe " * header["is_unsafe"]
        return f"{qualifiers}fn{generics}({inputs}) -> {self.type(signature['output'])}"

    def generics(self, generics):
        """Parameters, and then their bounds, whether these are written inline or after `where`."""
        names, bounds = [], defaultdict(list)
        for parameter in generics["params"]:
            name, (kind, inner) = parameter["name"], tagged(parameter["kind"])
            if kind == "const":
                names.append(f"const {name}: {self.type(inner['type'])}")
            elif not inner.get("is_synthetic"):
                names.append(f"{name} = {self.type(inner['default'])}" if inner.get("default") else name)
                bounds[name] += inner.get("bounds", inner.get("outlives"))
        for kind, inner in map(tagged, generics["where_predicates"]):
            subject = inner["lifetime"] if kind == "lifetime_predicate" else self.type(inner["type"])
            bounds[subject] += inner.get("bounds", inner.get("outlives"))
        return angled(names + sorted(f"{name}: {self.bounds(each)}" for name, each in bounds.items() if each))

    def bounds(self, bounds):
        return " + ".join(sorted(map(self.bound, bounds)))

    def bound(self, bound):
        match tagged(bound):
            case "trait_bound", inner:
                return "?" * (inner["modifier"] == "maybe") + self.path(inner["trait"])
            case "use", captured:
                return f"use<{', '.join(tagged(each)[1] for each in captured)}>"
            case ("outlives", lifetime) | (lifetime, None):
                return lifetime
        raise NotImplementedError(bound)

    def path(self, path):
        name = self.api.name(self.key(path["id"]))
        if not path["args"]:
            return name
        kind, inner = tagged(path["args"])
        if kind == "parenthesized":
            return f"{name}({', '.join(map(self.type, inner['inputs']))}) -> {self.type(inner['output'])}"
        constraints = [f"{each['name']} = {self.type(each['binding'])}" for each in inner["constraints"]]
        return name + angled([*map(self.type, inner["args"]), *constraints])

    def type(self, value):
        """The text of a type or of another generic argument."""
        kind, inner = tagged(value or {"tuple": []})
        match kind:
            case "type" | "equality":
                return self.type(inner)
            case "generic" | "primitive" | "lifetime":
                return self.self_type if inner == "Self" and self.self_type else inner
            case "const" | "constant":
                return inner["expr"]
            case "resolved_path":
                return self.path(inner)
            case "tuple":
                return f"({', '.join(map(self.type, inner))})"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array":
                return f"[{self.type(inner['type'])}; {inner['len']}]"
            case "borrowed_ref":
                lifetime = f"{inner['lifetime']} " if inner["lifetime"] else ""
                return f"&{lifetime}{'mut ' * inner['is_mutable']}{self.type(inner['type'])}"
            case "raw_pointer":
                return f"*{'mut' if inner['is_mutable'] else 'const'} {self.type(inner['type'])}"
            case "impl_trait" | "constraint":
                return f"impl {self.bounds(inner)}"
            case "dyn_trait":
                traits = sorted(self.path(each["trait"]) for each in inner["traits"])
                return "dyn " + " + ".join(filter(None, [*traits, inner["lifetime"]]))
            case "function_pointer":
                return self.function(inner, "")
            case "qualified_path":
                return f"{self.type(inner['self_type'])}::{inner['name']}"
        raise NotImplementedError(value)
