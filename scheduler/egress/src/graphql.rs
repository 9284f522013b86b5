//! Recognises GraphQL requests that only read. Doubt means write.

use apollo_parser::Parser;
use apollo_parser::cst::Definition;
use http::Uri;
use serde_json::Value;

const ENDPOINTS: [&str; 4] = ["graphql", "graphql.json", "graphql.php", "gql"];
/// A parameter with one of these in its name may select another document than the body has.
const SELECTORS: [&str; 5] = ["query", "mutation", "doc", "hash", "extensions"];
const MAX_DEPTH: usize = 64;
const MAX_TOKENS: usize = 50_000;

/// With `is_bare`, the body may be a document without JSON around it.
pub(crate) fn is_graphql_query(target: &Uri, is_bare: bool, body: &[u8]) -> bool {
    if !is_endpoint(target.path()) || has_selector(target.query().unwrap_or_default()) {
        return false;
    }
    let is_query = |request: &Value| request["query"].as_str().is_some_and(has_only_queries);
    match serde_json::from_slice(body) {
        Ok(Value::Array(batch)) => !batch.is_empty() && batch.iter().all(is_query),
        Ok(request) => is_query(&request),
        Err(_) => is_bare && str::from_utf8(body).is_ok_and(has_only_queries),
    }
}

/// A version may follow, as in `/graphql/v2`.
fn is_endpoint(path: &str) -> bool {
    let is_version = |segment: &&str| {
        let number = segment.strip_prefix('v').unwrap_or(segment);
        number
            .bytes()
            .all(|b| b.is_ascii_digit() || b".-".contains(&b))
    };
    let last = path.rsplit('/').find(|segment| !is_version(segment));
    last.is_some_and(|last| ENDPOINTS.iter().any(|name| last.eq_ignore_ascii_case(name)))
}

fn has_selector(query: &str) -> bool {
    let is_selector = |(name, _): &(String, String)| {
        let name = name.to_ascii_lowercase();
        name == "id" || SELECTORS.iter().any(|word| name.contains(word))
    };
    let parameters = serde_urlencoded::from_str::<Vec<_>>(query);
    parameters.map_or(true, |parameters| parameters.iter().any(is_selector))
}

fn has_only_queries(document: &str) -> bool {
    let parser = Parser::new(document).recursion_limit(MAX_DEPTH);
    let tree = parser.token_limit(MAX_TOKENS).parse();
    let is_read = |definition| match definition {
        Definition::OperationDefinition(operation) => {
            (operation.operation_type()).is_none_or(|kind| kind.query_token().is_some())
        }
        Definition::FragmentDefinition(_) => true,
        _ => false,
    };
    tree.errors().next().is_none() && tree.document().definitions().all(is_read)
}
