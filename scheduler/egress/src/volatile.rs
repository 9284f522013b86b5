//! The parts of a request that differ between two runs of the same write: credentials, signatures,
//! trace ids and idempotency keys. A name that may also be a write's subject is not among them.

/// Words in the names of headers. The fingerprint of release 0.4 rests on exactly these.
const HEADER_WORDS_OF_0_4: [&str; 27] = [
    "authorization",
    "cookie",
    "token",
    "api-key",
    "signature",
    "nonce",
    "date",
    "timestamp",
    "idempotency",
    "trace",
    "baggage",
    "x-b3-",
    "request-id",
    "correlation-id",
    "invocation-id",
    "retry",
    "x-stainless-",
    "amz-sdk-",
    "telemetry",
    "npm-session",
    "user-agent",
    "connection",
    "keep-alive",
    "content-length",
    "content-type",
    "transfer-encoding",
    "expect",
];
const HEADER_WORDS: &[&str] = &[
    "csrf",
    "xsrf",
    "requestverificationtoken",
    "apikey",
    "authtoken",
    "accesstoken",
    "jwt",
    "dpop",
    "b3",
    "sw8",
    "newrelic",
    "datadog-",
    "instana-",
    "span-id",
    "requestid",
    "request-start",
    "repeatability-",
    "goog-api-client",
    // These follow from the body, which may have an idempotency key.
    "content-md5",
    "content-sha256",
    "content-digest",
];
/// Words that make a header a part of the write, whatever other words its name has.
const SUBJECT_WORDS: &[&str] = &["meta-", "metadata-", "lock-token", "until-date", "expir"];
/// Fields at the top of a JSON body or a form, in lower case and without `-` and `_`.
const FIELDS: &[&str] = &[
    "clienttoken",
    "clientrequesttoken",
    "idempotencytoken",
    "idempotencykey",
    "csrf",
    "csrftoken",
    "csrfmiddlewaretoken",
    "xsrf",
    "authenticitytoken",
    "requestverificationtoken",
];
/// Further parameters of a query, in the same spelling.
const PARAMETERS: &[&str] = &["token", "accesstoken", "authtoken", "apikey", "sentrykey"];
const SIGNATURES: &[&str] = &[
    "sig",
    "signature",
    "xamzsignature",
    "xgoogsignature",
    "oauthsignature",
];
/// The parameters that belong to the signature of a URL, if it has one.
const SIGNED_PARAMETERS: &[&str] = &[
    "expires",
    "timestamp",
    "nonce",
    "policy",
    "awsaccesskeyid",
    "googleaccessid",
    "xamzcredential",
    "xamzdate",
    "xamzexpires",
    "xamzsecuritytoken",
    "xgoogcredential",
    "xgoogdate",
    "xgoogexpires",
    "oauthnonce",
    "oauthtimestamp",
    "se",
    "st",
    "ske",
    "skt",
];

/// A word counts only at the start of a part: `x-update-mode` is no date.
fn has_word(name: &str, words: &[&str]) -> bool {
    let starts_part = |(at, _): (usize, &str)| at == 0 || name[..at].ends_with('-');
    words
        .iter()
        .any(|word| name.match_indices(word).any(starts_part))
}

pub(crate) fn is_volatile_in_0_4(header: &str) -> bool {
    has_word(header, &HEADER_WORDS_OF_0_4)
}

pub(crate) fn is_volatile_header(name: &str) -> bool {
    let has_volatile_word = is_volatile_in_0_4(name) || has_word(name, HEADER_WORDS);
    (has_volatile_word || name.ends_with("-auth")) && !has_word(name, SUBJECT_WORDS)
}

/// Returns whether a volatile header may tell the server who writes.
pub(crate) fn is_credential_header(name: &str) -> bool {
    let words = ["authorization", "cookie", "token", "api-key", "apikey"];
    has_word(name, &words) || name.ends_with("-auth")
}

pub(crate) fn is_credential_parameter(name: &str) -> bool {
    is_among(name, PARAMETERS)
}

fn is_among(name: &str, names: &[&str]) -> bool {
    names.contains(&&*name.replace(['-', '_'], "").to_ascii_lowercase())
}

pub(crate) fn is_volatile_field(name: &str) -> bool {
    is_among(name, FIELDS)
}

/// Lists the other parameters of a query by name, each with its whole text.
pub(crate) fn list_lasting_parameters(query: &str) -> Vec<(&str, &str)> {
    let texts = query.split('&').filter(|text| !text.is_empty());
    let named = texts.map(|text| (text.split('=').next().unwrap_or_default(), text));
    let mut parameters = Vec::from_iter(named);
    let is_signed = (parameters.iter()).any(|(name, _)| is_among(name, SIGNATURES));
    let signed = if is_signed { SIGNED_PARAMETERS } else { &[] };
    let lists = [FIELDS, PARAMETERS, SIGNATURES, signed];
    parameters.retain(|(name, _)| !lists.iter().any(|names| is_among(name, names)));
    parameters.sort_by_key(|(name, _)| *name);
    parameters
}
