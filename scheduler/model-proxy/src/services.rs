//! The model services to which `proxy` forwards requests: their names, URLs and keys.

use std::collections::BTreeMap;

use http::Uri;
use http::uri::PathAndQuery;

use crate::error::SettingError;
use crate::keys::KeySource;

/// The services of the proxy, by the first part of a request's path: `/anthropic/v1/messages` goes
/// to `/v1/messages` of the service `anthropic`.
#[derive(Debug, Clone, Default)]
pub struct Services(BTreeMap<String, Route>);

/// The URL of a service or of one request to it, and the host's key for it.
#[derive(Debug, Clone)]
pub(crate) struct Route {
    pub(crate) url: Uri,
    pub(crate) key: Option<KeySource>,
}

impl Services {
    /// The public services of the model makers.
    pub fn public() -> Self {
        let mut services = Self::default();
        for (name, url) in [
            ("anthropic", "https://api.anthropic.com"),
            ("openai", "https://api.openai.com"),
            ("gemini", "https://generativelanguage.googleapis.com"),
        ] {
            services.set(name, url).expect("a valid URL");
        }
        services
    }

    /// Sets the URL of a service. A trailing slash is ignored. Another URL than before loses the
    /// key, so that the creator of a sandbox cannot send it to a server of their own.
    pub fn set(&mut self, name: &str, url: &str) -> Result<(), SettingError> {
        let invalid = || SettingError::InvalidUrl(url.to_owned());
        let url: Uri = url.trim_end_matches('/').parse().map_err(|_| invalid())?;
        let is_http = matches!(url.scheme_str(), Some("http" | "https"));
        if !is_http || url.host().is_none() || url.query().is_some() {
            return Err(invalid());
        }
        if self.0.get(name).is_none_or(|known| known.url != url) {
            self.0.insert(name.to_owned(), Route { url, key: None });
        }
        Ok(())
    }

    /// Sets the key that replaces the placeholder in requests to a service.
    pub fn set_key(&mut self, name: &str, key: KeySource) -> Result<(), SettingError> {
        let unknown = || SettingError::UnknownService(name.to_owned());
        self.0.get_mut(name).ok_or_else(unknown)?.key = Some(key);
        Ok(())
    }

    pub fn remove_keys(&mut self) {
        self.0.values_mut().for_each(|route| route.key = None);
    }

    pub fn has_key(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|route| route.key.is_some())
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Returns the service of a request for this path, and the URL that it goes to.
    /// `None` if the service is unknown or the path contains `..`.
    pub(crate) fn resolve(&self, asked: &PathAndQuery) -> Option<(String, Route)> {
        // An agent must not climb out of the service's base path.
        let decoded = asked.path().to_ascii_lowercase().replace("%2e", ".");
        if decoded.contains("..") {
            return None;
        }
        let rest = asked.as_str().strip_prefix('/')?;
        let len = rest.find(['/', '?']).unwrap_or(rest.len());
        let (name, path) = rest.split_at(len);
        let Route { url: base, key } = self.0.get(name)?.clone();
        let path = format!("{}{path}", base.path().trim_end_matches('/'));
        let path = format!("/{}", path.trim_start_matches('/'));
        let mut parts = base.into_parts();
        parts.path_and_query = Some(path.parse().ok()?);
        let url = Uri::from_parts(parts).ok()?;
        Some((name.to_owned(), Route { url, key }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_begins_with_the_name_of_its_service() {
        let mut services = Services::public();
        services.set("mine", "http://10.0.0.1:8080/llm/").unwrap();
        let resolve = |path: &str| {
            let route = services.resolve(&path.parse().unwrap());
            route.map(|(_, route)| route.url.to_string())
        };
        let anthropic = resolve("/anthropic/v1/messages?beta=true");
        let expected = "https://api.anthropic.com/v1/messages?beta=true";
        assert_eq!(anthropic.as_deref(), Some(expected));
        let mine = resolve("/mine/chat/completions");
        let expected = "http://10.0.0.1:8080/llm/chat/completions";
        assert_eq!(mine.as_deref(), Some(expected));
        assert_eq!(resolve("/unknown/v1"), None);
        assert_eq!(resolve("/mine/%2E./admin"), None);
        for bad in ["ftp://a/b", "/just/a/path", "http://a/?q=1"] {
            assert!(services.set("bad", bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn key_goes_only_to_the_url_that_it_was_set_for() {
        let mut services = Services::public();
        let key = KeySource::File("/key".into());
        assert!(services.set_key("unknown", key.clone()).is_err());
        services.set_key("openai", key).unwrap();
        services.set("openai", "https://api.openai.com/").unwrap();
        assert!(services.has_key("openai"));
        services.set("openai", "http://api.openai.com").unwrap();
        assert!(!services.has_key("openai"));
    }
}
