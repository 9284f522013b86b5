//! The values of `ARG`s: declared ones, those of the platform, and proxies.

use tidepool_proto::api::BuildImage;

use crate::error::Result;
use crate::words::{Expander, find_variable, set_variable};

/// Arguments that reach commands without an `ARG`.
const PROXY_ARGS: [&str; 5] = [
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "FTP_PROXY",
    "ALL_PROXY",
    "NO_PROXY",
];
pub(crate) const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") {
    "arm64"
} else {
    "amd64"
};

/// Gives each argument the value of the request, or else its default, or else the global one.
pub fn declare_args(
    request: &BuildImage,
    declared: &[(String, Option<String>)],
    expander: &Expander<'_>,
    globals: &[String],
) -> Result<Vec<String>> {
    let mut args = Vec::new();
    for (name, default) in declared {
        let variables = &[expander.variables, &args].concat();
        let value = match (request.args.get(name), default) {
            (Some(given), _) => Some(given.clone()),
            (None, Some(word)) => Some(
                Expander {
                    variables,
                    ..*expander
                }
                .expand_word(word)?,
            ),
            (None, None) => find_variable(globals, name).map(String::from),
        };
        if let Some(value) = value {
            set_variable(&mut args, name, &value)?;
        }
    }
    Ok(args)
}

pub(crate) fn list_predefined_args(
    request: &BuildImage,
    target: Option<&str>,
    architecture: &str,
) -> Vec<String> {
    let assign = |name: String, value: &str| {
        format!(
            "{name}={}",
            request.args.get(&name).map_or(value, String::as_str)
        )
    };
    let mut args = vec![assign("TARGETSTAGE".into(), target.unwrap_or("default"))];
    let platform = format!("linux/{architecture}");
    let parts = [
        ("PLATFORM", platform.as_str()),
        ("OS", "linux"),
        ("OSVERSION", ""),
        ("ARCH", architecture),
        ("VARIANT", ""),
    ];
    for side in ["BUILD", "TARGET"] {
        args.extend(parts.map(|(part, value)| assign(format!("{side}{part}"), value)));
    }
    args
}

pub(crate) fn is_proxy_arg(name: &str) -> bool {
    PROXY_ARGS.contains(&name.to_ascii_uppercase().as_str())
}

/// Returns each proxy of the request in upper and in lower case.
pub fn list_proxies(request: &BuildImage) -> Vec<String> {
    let mut proxies = Vec::new();
    for name in PROXY_ARGS {
        let given = request
            .args
            .iter()
            .rfind(|(given, _)| given.eq_ignore_ascii_case(name));
        if let Some((_, value)) = given.filter(|(_, value)| !value.is_empty()) {
            proxies.extend([name, &name.to_lowercase()].map(|name| format!("{name}={value}")));
        }
    }
    proxies
}
