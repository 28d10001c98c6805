//! Parses the `routes!` table of the `api` crate.

use syn::parse::ParseStream;
use syn::{Attribute, Ident, Item, LitStr, Token, Type, parenthesized};

use crate::source::Crate;

pub(crate) struct Route {
    /// The route's doc comment.
    pub(crate) attributes: Vec<Attribute>,
    pub(crate) name: String,
    pub(crate) method: String,
    /// The path pattern, in axum's syntax.
    pub(crate) path: String,
    pub(crate) parameters: Vec<String>,
    /// The boolean query parameter.
    pub(crate) flag: Option<String>,
    pub(crate) body: Option<Type>,
    pub(crate) response: Type,
}

pub(crate) fn table(api: &Crate) -> Vec<Route> {
    let table = api.items.iter().find_map(|item| match item {
        Item::Macro(item) if item.mac.path.is_ident("routes") => Some(&item.mac),
        _ => None,
    });
    let routes = table
        .expect("the routes! table")
        .parse_body_with(|input: ParseStream<'_>| input.parse_terminated(route, Token![;]));
    routes.expect("routes in the known syntax").into_iter().collect()
}

/// `name: METHOD "path" (parameters) ? flag, body: Type => Response, by client_method`
fn route(input: ParseStream<'_>) -> syn::Result<Route> {
    let attributes = input.call(Attribute::parse_outer)?;
    let name = word(input)?;
    input.parse::<Token![:]>()?;
    let (method, path) = (word(input)?, input.parse::<LitStr>()?.value());
    let parameters;
    parenthesized!(parameters in input);
    let parameters = parameters.parse_terminated(word, Token![,])?.into_iter().collect();
    let flag = input.parse::<Option<Token![?]>>()?.map(|_| word(input)).transpose()?;
    let mut body = None;
    if input.parse::<Option<Token![,]>>()?.is_some() {
        word(input)?;
        input.parse::<Token![:]>()?;
        body = Some(input.parse()?);
    }
    input.parse::<Token![=>]>()?;
    let response = input.parse()?;
    if input.parse::<Option<Token![,]>>()?.is_some() {
        let (_by, _client_method) = (word(input)?, word(input)?);
    }
    Ok(Route { attributes, name, method, path, parameters, flag, body, response })
}

fn word(input: ParseStream<'_>) -> syn::Result<String> {
    Ok(input.parse::<Ident>()?.to_string())
}
