"""Writes a program that uses the whole API of the SDK, from rustdoc's JSON.

Each line uses one item, and ends with the item's name in a comment. For the method `Client::hello`, it is:

    fn _7<'s>(a0: &'s Client) -> Arc<Hello> { <Client>::hello(a0) } // Client::hello
"""

from collections import defaultdict
from collections.abc import Iterator

SDK = "kvkeep_client"
GENERATED = "kvkeep_proto"
OWN_CRATES = {SDK: "kvstore/client", "kvkeep_core": "kvstore/core", "kvkeep_wire": "kvstore/wire", GENERATED: "proto"}
UNSTABLE_TRAITS = {"Freeze", "UnsafeUnpin", "StructuralPartialEq", "TrivialClone"}
PRELUDE = {"Box", "Clone", "Copy", "Default", "Eq", "From", "Into", "Option", "Ord", "PartialEq", "PartialOrd", "Send"}
PRELUDE |= {"Sized", "String", "Sync", "Unpin", "Vec", "Future", "Iterator"}

Key = tuple[str, ...]
"""The path at which an item is defined."""
Use = tuple[str, list[str]]
"""The name of an item, and code that uses it: the strictest form first."""


def only(tagged: dict | str) -> tuple[str, dict]:
    """Returns the variant and the content of an enum in rustdoc's JSON."""
    return (tagged, {}) if isinstance(tagged, str) else next(iter(tagged.items()))


def angled(parts: list[str]) -> str:
    return f"<{', '.join(parts)}>" if parts else ""


class Writer:
    def __init__(self, crates: dict[str, dict]):
        self.crates = crates
        self.items = {
            tuple(entry["path"]): crate["index"][number]
            for crate in crates.values()
            for number, entry in crate["paths"].items()
            if entry["crate_id"] == 0 and number in crate["index"]
        }
        self.names: dict[Key, list[str]] = defaultdict(list)
        """The public paths of our own items. Those in the SDK come first."""
        for name in crates:
            self.walk((name,), name)
        self.foreign: dict[Key, str] = {}
        """The public paths of the items of other crates."""
        self.reached: list[Key] = []
        self.crate = crates[SDK]
        self.self_type = "Self"
        self.elided = ""
        """The lifetime that is written where the source has left one out."""

    def walk(self, module: Key, path: str) -> None:
        crate = self.crates[module[0]]
        for number in self.items[module]["inner"]["module"]["items"]:
            item = crate["index"][str(number)]
            kind, inner = only(item["inner"])
            name, target = (inner["name"], inner["id"]) if kind == "use" else (item["name"], number)
            if kind == "use" and inner["is_glob"] and str(target) not in crate["paths"]:
                # rustdoc omits a private module whose items are all hidden, as the deprecated names are.
                continue
            key = tuple(crate["paths"][str(target)]["path"])
            if kind == "use" and inner["is_glob"]:
                self.walk(key, path)
            elif key in self.items and "module" in self.items[key]["inner"]:
                self.walk(key, f"{path}::{name}")
            else:
                self.names[key].append(f"{path}::{name}")

    def program(self) -> list[list[str]]:
        """Returns the choices for each line."""
        self.reached = sorted(key for key, names in self.names.items() if names[0].startswith(f"{SDK}::"))
        lines: list[list[str]] = []
        for key in self.reached:  # grows with each type that a signature names
            for name, forms in self.uses(key):
                lines.append([f"{form.replace('fn _', f'fn _{len(lines)}', 1)} // {name}" for form in forms])
        return lines

    def uses(self, key: Key) -> Iterator[Use]:
        path = self.name(key)
        kind, inner = only(self.items[key]["inner"]) if key in self.items else ("foreign", {})
        is_data = kind in ("struct", "enum") and not inner["generics"]["params"]
        for other in self.names[key]:
            if (other != path or not is_data) and not other.startswith(GENERATED):
                yield other, [f"use {other} as _;"]
        if kind == "foreign" or (key[0] == GENERATED and not is_data):
            return
        self.crate = self.crates[key[0]]
        if kind == "function":
            yield path, self.call(path, inner)
        elif kind in ("constant", "static"):
            yield path, [f"const _: &{self.type(inner['type'])} = &{path};"]
        elif kind == "trait":
            yield from self.trait(path, inner)
        else:
            self.self_type = path + angled([parameter["name"] for parameter in inner["generics"]["params"]])
            if kind == "type_alias":
                yield path, [self.function([inner["generics"]], [self.self_type], self.type(inner["type"]), "a0")]
                return
            is_closed = "non_exhaustive" not in self.items[key]["attrs"]
            if key[0] == GENERATED:
                yield path, [self.generated(path, kind, inner)]
                return
            yield from (self.struct if kind == "struct" else self.enum)(path, inner, is_closed)
            yield from self.implementations(path, inner["impls"])

    def item(self, number: int) -> dict:
        return self.crate["index"][str(number)]

    def fields(self, shape: dict | str) -> tuple[dict[str, str], bool]:
        """Returns the types of the public fields of a struct or a variant, and whether it has no others."""
        kind, inner = only(shape)
        numbers = inner if kind == "tuple" else inner.get("fields", [])
        is_whole = None not in numbers if kind == "tuple" else not inner.get("has_stripped_fields")
        fields = [self.item(number) for number in numbers if number is not None]
        return {field["name"]: self.type(field["inner"]["struct_field"]) for field in fields}, is_whole

    def builder(self, path: str, generics: dict, fields: dict[str, str]) -> str:
        values = ", ".join(f"{name}: a{at}" for at, name in enumerate(fields))
        return self.function([generics], list(fields.values()), self.self_type, f"{path} {{ {values} }}")

    def struct(self, path: str, inner: dict, is_closed: bool) -> Iterator[Use]:
        fields, is_whole = self.fields(inner["kind"])
        if is_whole and is_closed:
            yield path, [self.builder(path, inner["generics"], fields)]
        elif fields:
            reads = " ".join(f"let _: &{type_} = &a0.{name};" for name, type_ in fields.items())
            yield path, [self.function([inner["generics"]], [self.self_type], "", reads)]

    def enum(self, path: str, inner: dict, is_closed: bool) -> Iterator[Use]:
        patterns = []
        for variant in map(self.item, inner["variants"]):
            name = f"{path}::{variant['name']}"
            shape = variant["inner"]["variant"]["kind"]
            patterns.append(f"E::{variant['name']}" + ("" if shape == "plain" else " { .. }"))
            if shape != "plain" and "non_exhaustive" not in variant["attrs"]:
                yield name, [self.builder(name, inner["generics"], self.fields(shape)[0])]
        rest = "" if is_closed and not inner["has_stripped_variants"] else ", _ => ()"
        body = f"use {path} as E; match a0 {{ {' | '.join(patterns)} => (){rest} }}"
        yield path, [self.function([inner["generics"]], [self.self_type], "", body)]

    def generated(self, path: str, kind: str, inner: dict) -> str:
        """Uses the names only. The check of the .proto files compares the types."""
        if kind == "enum":
            patterns = " | ".join(f"T::{self.item(number)['name']} {{ .. }}" for number in inner["variants"])
            body = f"match a0 {{ {patterns} => (), _ => () }}"
        else:
            names = [self.item(number)["name"] for number in inner["kind"]["plain"]["fields"]]
            body = f"let T {{ {''.join(f'r#{name}, ' for name in names)}.. }} = T {{ ..Default::default() }};"
        return self.function([], [path], "", f"use {path} as T; {body}")

    def implementations(self, path: str, numbers: list[int]) -> Iterator[Use]:
        traits = defaultdict(list)
        for block in (self.item(number)["inner"]["impl"] for number in numbers):
            if block["blanket_impl"] or block["is_negative"]:
                continue
            self.self_type = self.type(block["for"])
            members = [(member["name"], *only(member["inner"])) for member in map(self.item, block["items"])]
            if block["trait"] is None:
                for name, kind, inner in members:
                    target = f"<{self.self_type}>::{name}"
                    if kind == "function":
                        yield f"{path}::{name}", self.call(target, inner, block["generics"])
                    else:
                        yield f"{path}::{name}", [f"const _: {self.type(inner['type'])} = {target};"]
            elif block["trait"]["path"].rpartition("::")[2] not in UNSTABLE_TRAITS | {"Drop"}:
                types = [
                    f"{name} = {self.type(inner['type'])}" for name, kind, inner in members if kind == "assoc_type"
                ]
                template = self.function([block["generics"]], [self.self_type], "impl TRAITS", "a0")
                traits[template].append(self.path(block["trait"], types))
        for template, names in traits.items():
            yield f"traits of {path}", [template.replace("TRAITS", " + ".join(names))]

    def trait(self, path: str, inner: dict) -> Iterator[Use]:
        methods = [(member["name"], member["inner"]["function"]) for member in map(self.item, inner["items"])]
        self.self_type = "Self"
        required = []
        for name, method in methods:
            if not method["has_body"]:
                sig = method["sig"]
                prefix = "unsafe " * method["header"]["is_unsafe"]
                inputs = ", ".join(f"{'self' if a == 'self' else '_'}: {self.type(t)}" for a, t in sig["inputs"])
                parameters, where = self.generics([method["generics"]])
                output = self.type(sig["output"]) if sig["output"] else "()"
                required.append(f"{prefix}fn {name}{parameters}({inputs}) -> {output}{where} {{ loop {{}} }}")
        block = f"{'unsafe ' * inner['is_unsafe']}impl {path} for Own {{ {' '.join(required)} }}"
        # The second form is for a trait that other crates cannot implement.
        yield path, [f"const _: () = {{ #[derive(Clone, Debug)] struct Own; {block} }};", f"use {path} as _;"]
        self.self_type = "Own"
        for name, method in methods:
            yield f"{path}::{name}", self.call(f"<Own as {path}>::{name}", method, own=f"Own: {path}")

    def call(self, target: str, function: dict, outer: dict | None = None, own: str = "") -> list[str]:
        sig = function["sig"]
        header = function["header"]
        generics = [outer, function["generics"]]
        inputs = [self.type(type_) for _, type_ in sig["inputs"]]
        more = [own] if own else []
        if inputs and sig["inputs"][0][0] == "self" and inputs[0].startswith("&") and not inputs[0].startswith("&'"):
            inputs[0] = f"&'s {inputs[0][1:]}"
            self.elided = "'s"
            more = ["'s", *more]
        output = self.type(sig["output"]) if sig["output"] else "()"
        self.elided = ""
        named = [p["name"] for p in function["generics"]["params"] if self.is_explicit(p) and p["name"][0] != "'"]
        body = f"{target}{'::' * bool(named)}{angled(named)}({', '.join(f'a{at}' for at in range(len(inputs)))})"
        body = f"unsafe {{ {body} }}" if header["is_unsafe"] else body
        if not header["is_async"]:
            return ["const " * header["is_const"] + self.function(generics, inputs, output, body, more)]
        # A future that has been `Send` must remain so, because callers spawn it.
        spawned = self.function(generics, inputs, f"impl Future<Output = {output}> + Send", body, more)
        return [spawned, "async " + self.function(generics, inputs, output, f"{body}.await", more)]

    def function(self, generics: list, inputs: list[str], output: str, body: str, more: list[str] | None = None) -> str:
        parameters, where = self.generics(generics, more)
        arguments = ", ".join(f"a{at}: {type_}" for at, type_ in enumerate(inputs))
        return f"fn _{parameters}({arguments}){f' -> {output}' if output else ''}{where} {{ {body} }}"

    @staticmethod
    def is_explicit(parameter: dict) -> bool:
        """False for the parameter that rustdoc adds for an argument `impl Trait`."""
        return not only(parameter["kind"])[1].get("is_synthetic")

    def generics(self, all_generics: list, more: list[str] | None = None) -> tuple[str, str]:
        """Returns the list of parameters and the `where` clause."""
        parameters = list(more or [])
        where = []
        for generics in filter(None, all_generics):
            for parameter in filter(self.is_explicit, generics["params"]):
                name = parameter["name"]
                (kind, inner) = only(parameter["kind"])
                if kind == "const":
                    parameters.append(f"const {name}: {self.type(inner['type'])}")
                else:
                    bounds = " + ".join(inner["outlives"]) if kind == "lifetime" else self.bounds(inner["bounds"])
                    parameters.append(f"{name}: {bounds}" if bounds else name)
            for kind, inner in map(only, generics["where_predicates"]):
                if kind == "bound_predicate":
                    where.append(f"{self.type(inner['type'])}: {self.bounds(inner['bounds'])}")
                else:
                    where.append(f"{inner['lifetime']}: {' + '.join(inner['outlives'])}")
        parameters.sort(key=lambda parameter: parameter[0] != "'")
        return angled(parameters), f" where {', '.join(where)}" if where else ""

    def bounds(self, bounds: list[dict]) -> str:
        parts = []
        for kind, inner in map(only, bounds):
            if kind == "trait_bound":
                parts.append("?" * (inner["modifier"] == "maybe") + self.bound(inner))
            elif kind == "outlives":
                parts.append(self.lifetime(inner))
            else:
                parts.append(f"use<{', '.join(self.lifetime(only(captured)[1]) for captured in inner)}>")
        return " + ".join(parts)

    def bound(self, bound: dict) -> str:
        lifetimes = [parameter["name"] for parameter in bound["generic_params"]]
        return (f"for{angled(lifetimes)} " if lifetimes else "") + self.path(bound["trait"])

    def lifetime(self, name: str | None) -> str:
        return (self.elided or name or "") if name in (None, "'_") else name

    def name(self, key: Key) -> str:
        if key in self.names:
            if key not in self.reached:
                self.reached.append(key)
            return min(self.names[key], key=lambda name: (not name.startswith(SDK), name.count("::")))
        if key[0] in ("core", "alloc", "std") and key[-1] in PRELUDE:
            return key[-1]
        return self.foreign.setdefault(key, "")

    def path(self, path: dict, constraints: list[str] | None = None) -> str:
        name = self.name(tuple(self.crate["paths"][str(path["id"])]["path"]))
        kind, inner = only(path["args"] or "none")
        if kind == "parenthesized":
            output = f" -> {self.type(inner['output'])}" if inner["output"] else ""
            return f"{name}({', '.join(map(self.type, inner['inputs']))}){output}"
        writers = {"type": self.type, "lifetime": self.lifetime, "const": lambda value: value["expr"]}
        parts = [writers[kind](value) for kind, value in map(only, inner.get("args", []))]
        for constraint in inner.get("constraints", []):
            kind, value = only(constraint["binding"])
            text = f" = {self.type(value['type'])}" if kind == "equality" else f": {self.bounds(value)}"
            parts.append(constraint["name"] + text)
        return name + angled(parts + (constraints or []))

    def type(self, type_: dict) -> str:
        match only(type_):
            case "resolved_path", path:
                return self.path(path)
            case "generic", "Self":
                return self.self_type
            case "generic" | "primitive", name:
                return "!" if name == "never" else name
            case "tuple", parts:
                return f"({', '.join(map(self.type, parts))}{',' * (len(parts) == 1)})"
            case "slice", element:
                return f"[{self.type(element)}]"
            case "array", array:
                return f"[{self.type(array['type'])}; {array['len']}]"
            case "borrowed_ref", reference:
                prefix = f"{self.lifetime(reference['lifetime'])} {'mut ' * reference['is_mutable']}".lstrip()
                target = self.type(reference["type"])
                return f"&{prefix}({target})" if target.startswith(("dyn ", "impl ")) else f"&{prefix}{target}"
            case "raw_pointer", pointer:
                return f"*{'mut' if pointer['is_mutable'] else 'const'} {self.type(pointer['type'])}"
            case "impl_trait", bounds:
                return f"impl {self.bounds(bounds)}"
            case "dyn_trait", inner:
                return "dyn " + " + ".join(filter(None, [*map(self.bound, inner["traits"]), inner["lifetime"]]))
            case "qualified_path", inner:
                owner = self.type(inner["self_type"])
                if inner["trait"] and inner["trait"]["path"]:
                    owner = f"<{owner} as {self.path(inner['trait'])}>"
                return f"{owner}::{inner['name']}"
            case "function_pointer", inner:
                output = self.type(inner["sig"]["output"]) if inner["sig"]["output"] else "()"
                return f"fn({', '.join(self.type(type_) for _, type_ in inner['sig']['inputs'])}) -> {output}"
        raise RuntimeError(f"rust_program.py cannot write the type {type_}")
