//! Generates `docs/openapi.json` and the route table in `docs/reference/api.md` from the routes,
//! types and doc comments of the `api` crate.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};
use syn::{Attribute, Expr, ExprLit, Fields, Item, ItemEnum, Lit, Type, parse_quote};

use crate::literals;
use crate::routes::{self, Route};
use crate::snapshot::Interface;
use crate::source::{self, Crate};
use crate::types::{name_and_arguments, resolve, serde, variants};

#[test]
fn reference_is_current() {
    let crates = source::workspace();
    let named = |name| source::named(&crates, name);
    let routes = routes::table(named("agent/api"));
    let document = document(&routes, &[named("agent/api"), named("gossip/types")]);

    let mut plain = Interface::default();
    literals::add_plain_routes(&mut plain, named("agent"));
    for line in plain.lines() {
        let [_, path, method] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
        let operation = &document["paths"][path][method.to_lowercase()];
        assert!(operation.is_object(), "add {method} {path} to plain_routes()");
    }

    let rows: String = routes.iter().map(table_row).collect();
    source::check_table("docs/reference/api.md", "| Route | Request | Response | Purpose |", &rows);
    source::check_page("docs/openapi.json", &format!("{document:#}\n"));
}

fn table_row(route: &Route) -> String {
    let notation = |ty: &Type| match name_and_arguments(ty) {
        (name, inner) if name == "Vec" => format!("array of `{}`", name_and_arguments(inner[0]).0),
        (name, inner) if name == "Lines" => {
            format!("stream of `{}`", name_and_arguments(inner[0]).0)
        }
        (name, _) => format!("`{name}`"),
    };
    let flag = route.flag.as_ref().map(|flag| format!("?{flag}=BOOL")).unwrap_or_default();
    format!(
        "| `{} {}{flag}` | {} | {} | {} |\n",
        route.method,
        path(route),
        route.body.as_ref().map(notation).unwrap_or_default(),
        notation(&route.response),
        RouteDocs::of(route).summary,
    )
}

/// The route's path without axum's wildcard marker. OpenAPI has no syntax for a parameter that may
/// contain slashes.
fn path(route: &Route) -> String {
    route.path.replace("{*", "{")
}

fn document(routes: &[Route], crates: &[&Crate]) -> Value {
    let mut schemas = Schemas { crates, defined: BTreeMap::new() };
    let mut paths = plain_routes();
    for route in routes {
        paths[path(route)][route.method.to_lowercase()] = operation(route, &mut schemas);
    }
    let failure = json!({
        "description": "The request failed. The status is 400, 403, 404, 409, 500 or 503.",
        "content": {"application/json": {"schema": schemas.for_type(&parse_quote!(Failure))}},
    });
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "overlayd agent API",
            "version": "1",
            "description": "The HTTP API of the overlayd agent, on the Unix socket `/run/overlayd/api.sock`. Access to the socket is \
                 equivalent to root. See `docs/reference/api.md` for a guide.\n\nThis file is generated: `OVERLAYD_DOCS=write cargo test --workspace --test interface`.",
        },
        "servers": [{"url": "http://localhost", "description": "Connect to the Unix socket. The host name is ignored."}],
        "paths": paths,
        "components": {"schemas": schemas.defined, "responses": {"Failure": failure}},
    })
}

/// The routes that the agent serves outside the `routes!` table.
fn plain_routes() -> Value {
    let object = json!({"application/json": {"schema": {"type": "object"}}});
    json!({
        "/metrics": {"get": {
            "operationId": "metrics",
            "summary": "Get this node's Prometheus metrics",
            "responses": {"200": {
                "description": "The metrics, as OpenMetrics if `Accept` names it or is absent, otherwise in the Prometheus text format.",
                "content": {
                    "application/openmetrics-text": {"schema": {"type": "string"}},
                    "text/plain": {"schema": {"type": "string"}},
                },
            }},
        }},
        "/healthz": {"get": {
            "operationId": "healthz",
            "summary": "Check whether a load balancer should use this node",
            "description": "The agent serves this route only at `health_listen`, not on the API socket.",
            "responses": {
                "200": {"description": "The node is ready."},
                "503": {"description": "The node is drained, shutting down or not ready."},
            },
        }},
        "/connect/{endpoint}/{port}": {"post": {
            "operationId": "connect",
            "summary": "Open a TCP connection to an endpoint on this node",
            "description": "The request needs the headers `Connection: upgrade` and `Upgrade: tcp`. The agent connects from the endpoint's own network namespace, so policies do not apply. No node relays this request.",
            "parameters": [{
                "name": "endpoint", "in": "path", "required": true, "schema": {"type": "string"},
                "description": "The endpoint's name or ID.",
            }, {
                "name": "port", "in": "path", "required": true, "schema": {"type": "integer"},
                "description": "The port that the endpoint listens on.",
            }],
            "responses": {"101": {"description": "The connection now carries the TCP stream."}},
        }},
        "/docker/{method}": {"post": {
            "operationId": "docker",
            "summary": "Handle a Docker plugin call",
            "description": "overlayd's keeper process forwards Docker's calls here. Other clients should not use this route.",
            "parameters": [{
                "name": "method", "in": "path", "required": true, "schema": {"type": "string"},
                "description": "The plugin method, such as `NetworkDriver.Join`.",
            }],
            "requestBody": {"content": object},
            "responses": {"200": {"description": "The result or error, in Docker's plugin protocol.", "content": object}},
        }},
    })
}

fn operation(route: &Route, schemas: &mut Schemas<'_>) -> Value {
    let docs = RouteDocs::of(route);
    let (description, media_type, response) = match name_and_arguments(&route.response) {
        (name, inner) if name == "Lines" => (
            "A stream of JSON values. The schema describes one line.",
            "application/x-ndjson",
            inner[0],
        ),
        _ => ("The request succeeded.", "application/json", &route.response),
    };
    let mut operation = json!({
        "operationId": route.name,
        "summary": docs.summary,
        "responses": {
            "200": {"description": description, "content": {media_type: {"schema": schemas.for_type(response)}}},
            "default": {"$ref": "#/components/responses/Failure"},
        },
    });
    if !docs.details.is_empty() {
        operation["description"] = docs.details.join("\n\n").into();
    }
    let parameter = |name: &String, place: &str, schema: Value| {
        let text = docs.parameters.get(name);
        let text = text
            .unwrap_or_else(|| panic!("the doc comment of {} does not list `{name}`", route.name));
        json!({"name": name, "in": place, "required": place == "path", "description": text, "schema": schema})
    };
    let in_path =
        route.parameters.iter().map(|name| parameter(name, "path", json!({"type": "string"})));
    let in_query = route
        .flag
        .iter()
        .map(|name| parameter(name, "query", json!({"type": "boolean", "default": false})));
    let parameters: Vec<_> = in_path.chain(in_query).collect();
    if !parameters.is_empty() {
        operation["parameters"] = parameters.into();
    }
    if let Some(body) = &route.body {
        let schema = schemas.for_type(body);
        // The agent reads an empty body as `{}`.
        let is_required = schemas.defined[&name_and_arguments(body).0].get("required").is_some();
        operation["requestBody"] =
            json!({"required": is_required, "content": {"application/json": {"schema": schema}}});
    }
    operation
}

/// A route's doc comment: a summary, further paragraphs, and one list item for each parameter. An
/// item has the parameter's name in backticks, a colon and a description.
struct RouteDocs {
    summary: String,
    details: Vec<String>,
    parameters: BTreeMap<String, String>,
}

impl RouteDocs {
    fn of(route: &Route) -> Self {
        let text = doc(&route.attributes);
        let mut items = text.split("\n- `");
        let mut paragraphs = items.next().unwrap_or_default().trim_end().split("\n\n");
        let parameter = |item: &str| {
            let (name, text) = item.split_once("`: ").expect("a parameter and its description");
            (name.to_owned(), text.trim_end().to_owned())
        };
        Self {
            summary: paragraphs.next().unwrap_or_default().trim_end_matches('.').to_owned(),
            details: paragraphs.map(str::to_owned).collect(),
            parameters: items.map(parameter).collect(),
        }
    }
}

/// Builds JSON Schemas, and collects those of named types.
struct Schemas<'a> {
    /// The crates in which type names are looked up, in order.
    crates: &'a [&'a Crate],
    defined: BTreeMap<String, Value>,
}

impl Schemas<'_> {
    fn for_type(&mut self, ty: &Type) -> Value {
        let (name, arguments) = name_and_arguments(ty);
        let arguments: Vec<_> = arguments.into_iter().map(|ty| self.for_type(ty)).collect();
        let unsigned = |maximum: u32| json!({"type": "integer", "minimum": 0, "maximum": maximum});
        match (name.as_str(), &arguments[..]) {
            ("Option", [inner]) => nullable(inner.clone()),
            ("Box", [inner]) => inner.clone(),
            ("Vec" | "BTreeSet", [inner]) => json!({"type": "array", "items": inner}),
            ("BTreeMap", [_, value]) => json!({"type": "object", "additionalProperties": value}),
            ("bool", []) => json!({"type": "boolean"}),
            ("f64", []) => json!({"type": "number"}),
            ("i32" | "i64", []) => json!({"type": "integer"}),
            ("u8", []) => unsigned(u8::MAX.into()),
            ("u16", []) => unsigned(u16::MAX.into()),
            ("u32", []) => unsigned(u32::MAX),
            ("u64" | "usize", []) => json!({"type": "integer", "minimum": 0}),
            ("String" | "PathBuf", []) => json!({"type": "string"}),
            ("IpAddr", []) => json!({"type": "string", "examples": ["10.128.0.2", "fd00::2"]}),
            ("IpNet", []) => json!({"type": "string", "examples": ["10.128.0.0/24", "fd00::/64"]}),
            ("SocketAddr", []) => json!({"type": "string", "examples": ["127.0.0.79:53"]}),
            _ => {
                self.define(&name);
                json!({"$ref": format!("#/components/schemas/{name}")})
            }
        }
    }

    fn define(&mut self, name: &str) {
        if self.defined.contains_key(name) {
            return;
        }
        // The placeholder stops the recursion of a type that contains itself.
        self.defined.insert(name.to_owned(), Value::Null);
        let (item, crates) = resolve(self.crates, name);
        let outer = std::mem::replace(&mut self.crates, crates);
        let schema = match item {
            Item::Struct(item) => {
                described(self.object(&item.attrs, &item.fields).into(), &item.attrs)
            }
            Item::Enum(item) => self.enumeration(item),
            _ => unreachable!("resolve returns structs and enums"),
        };
        self.crates = outer;
        self.defined.insert(name.to_owned(), schema);
    }

    /// A field is required if deserialization fails without it.
    fn object(&mut self, attributes: &[Attribute], fields: &Fields) -> Object {
        let mut object = Object::default();
        for field in fields {
            let options = serde(&field.attrs);
            let (type_name, _) = name_and_arguments(&field.ty);
            if options.contains_key("skip") {
                continue;
            }
            if options.contains_key("flatten") {
                let (Item::Struct(inner), _) = resolve(self.crates, &type_name) else {
                    panic!("{type_name}: only structs can be flattened");
                };
                let inner = self.object(&inner.attrs, &inner.fields);
                object.properties.extend(inner.properties);
                object.required.extend(inner.required);
                continue;
            }
            let ident = field.ident.as_ref().expect("tuple structs are not supported").to_string();
            let name = options.get("rename").map_or(ident.trim_start_matches("r#"), String::as_str);
            let has_default =
                options.contains_key("default") || serde(attributes).contains_key("default");
            let schema = described(self.for_type(&field.ty), &field.attrs);
            object.add(name, schema, !has_default && type_name != "Option");
        }
        object
    }

    fn enumeration(&mut self, item: &ItemEnum) -> Value {
        let (tag, variants) = (serde(&item.attrs).remove("tag"), variants(item));
        if tag.is_none() && variants.iter().all(|(_, variant)| variant.fields.is_empty()) {
            let names: Vec<_> = variants.iter().map(|(name, _)| name).collect();
            let list = variants
                .iter()
                .map(|(name, variant)| format!("\n- `{name}`: {}", doc(&variant.attrs)));
            let description = format!("{}\n{}", doc(&item.attrs), list.collect::<String>());
            return json!({"type": "string", "enum": names, "description": description});
        }
        let alternatives = variants.iter().map(|(name, variant)| {
            described(self.variant(tag.as_deref(), name, variant), &variant.attrs)
        });
        described(json!({"oneOf": alternatives.collect::<Vec<_>>()}), &item.attrs)
    }

    /// With a tag, a variant is an object that has the tag among its fields. Without one, a unit
    /// variant is a string, and any other is an object whose only key is the variant's name.
    fn variant(&mut self, tag: Option<&str>, name: &str, variant: &syn::Variant) -> Value {
        let constant = json!({"type": "string", "const": name});
        if let Some(tag) = tag {
            let mut object = self.object(&variant.attrs, &variant.fields);
            object.add(tag, constant, true);
            return object.into();
        }
        let content = match &variant.fields {
            Fields::Unit => return constant,
            Fields::Named(_) => self.object(&variant.attrs, &variant.fields).into(),
            Fields::Unnamed(fields) => {
                let items: Vec<_> =
                    fields.unnamed.iter().map(|field| self.for_type(&field.ty)).collect();
                match &items[..] {
                    [only] => only.clone(),
                    _ => {
                        json!({"type": "array", "prefixItems": items, "minItems": items.len(), "maxItems": items.len()})
                    }
                }
            }
        };
        json!({"type": "object", "properties": {name: content}, "required": [name], "additionalProperties": false})
    }
}

/// The schema of a JSON object. It allows unknown fields, because a newer release may add some.
#[derive(Default)]
struct Object {
    properties: Map<String, Value>,
    required: Vec<String>,
}

impl Object {
    fn add(&mut self, name: &str, schema: Value, is_required: bool) {
        self.properties.insert(name.to_owned(), schema);
        self.required.extend(is_required.then(|| name.to_owned()));
    }
}

impl From<Object> for Value {
    fn from(object: Object) -> Self {
        let mut schema = json!({"type": "object", "properties": object.properties});
        if !object.required.is_empty() {
            schema["required"] = object.required.into();
        }
        schema
    }
}

fn nullable(mut schema: Value) -> Value {
    match schema.get_mut("type") {
        Some(kind) => *kind = json!([kind.take(), "null"]),
        None => schema = json!({"anyOf": [schema, {"type": "null"}]}),
    }
    schema
}

fn described(mut schema: Value, attributes: &[Attribute]) -> Value {
    schema["description"] = doc(attributes).into();
    schema
}

/// A doc comment as Markdown, with one line for each paragraph or list item.
fn doc(attributes: &[Attribute]) -> String {
    let mut text = String::new();
    for attribute in attributes.iter().filter(|attribute| attribute.path().is_ident("doc")) {
        let value = attribute.meta.require_name_value().map(|pair| &pair.value);
        let Ok(Expr::Lit(ExprLit { lit: Lit::Str(line), .. })) = value else { continue };
        let line = line.value();
        let line = line.trim();
        text.push_str(match line {
            "" => "\n\n",
            _ if text.is_empty() || text.ends_with('\n') => "",
            _ if line.starts_with("- ") => "\n",
            _ => " ",
        });
        text.push_str(line);
    }
    assert!(
        !text.is_empty(),
        "every route, type, field and variant of the API needs a doc comment"
    );
    text.replace("`None`", "`null`")
}
