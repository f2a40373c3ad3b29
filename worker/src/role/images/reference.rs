//! Parses and normalises image names. Does no I/O.
//!
//! The runtime looks an image up by one spelling only: with its registry, and with a digest or a tag but never both. A bundle may
//! use any other spelling.

/// The registry that is assumed when a name has none.
pub const DEFAULT_REGISTRY: &str = "docker.io";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reference {
    pub registry: String,
    path: String,
    tag: Option<String>,
    digest: Option<String>,
}

impl Reference {
    /// Completes a name as Docker does.
    pub fn parse(name: &str) -> Reference {
        let (name, digest) = name.split_once('@').map_or((name, None), |(name, digest)| (name, Some(digest)));
        let (name, tag) = match name.rsplit_once(':') {
            Some((name, tag)) if !tag.contains('/') => (name, Some(tag)),
            _ => (name, digest.is_none().then_some("latest")),
        };
        let is_host =
            |part: &str| part.contains(|c: char| ".:".contains(c) || c.is_uppercase()) || part == "localhost";
        let (registry, path) = match name.split_once('/') {
            Some((host, path)) if host.strip_prefix("index.") == Some(DEFAULT_REGISTRY) => {
                (DEFAULT_REGISTRY, path)
            }
            Some((host, path)) if is_host(host) => (host, path),
            _ => (DEFAULT_REGISTRY, name),
        };
        let library = if registry == DEFAULT_REGISTRY && !path.contains('/') { "library/" } else { "" };
        Reference {
            registry: registry.to_owned(),
            path: format!("{library}{path}"),
            tag: tag.map(str::to_owned),
            digest: digest.map(str::to_owned),
        }
    }

    /// The names that the runtime looks for: `name@digest` if the reference has a digest, then `name:tag` if it has a tag.
    pub fn runtime_names(&self) -> Vec<String> {
        let tagged = self.tag.as_ref().map(|tag| format!("{}/{}:{tag}", self.registry, self.path));
        self.digest.iter().map(|digest| self.with_digest(digest)).chain(tagged).collect()
    }

    /// `name@digest`.
    pub fn with_digest(&self, digest: &str) -> String {
        format!("{}/{}@{digest}", self.registry, self.path)
    }
}

impl std::fmt::Display for Reference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.registry, self.path)?;
        self.tag.iter().try_for_each(|tag| write!(f, ":{tag}"))?;
        self.digest.iter().try_for_each(|digest| write!(f, "@{digest}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_leads_to_the_names_that_the_runtime_uses() {
        for (name, expected) in [
            ("one", "HUB/library/one:latest"),
            ("HUB/one:1", "HUB/library/one:1"),
            ("index.HUB/library/two:1", "HUB/library/two:1"),
            ("me/tool@sha256:00", "HUB/me/tool@sha256:00"),
            ("localhost:5000/tool", "localhost:5000/tool:latest"),
            ("example.com/a:1@sha256:00", "example.com/a@sha256:00 example.com/a:1"),
        ] {
            let names = Reference::parse(&name.replace("HUB", DEFAULT_REGISTRY)).runtime_names();
            assert_eq!(names.join(" "), expected.replace("HUB", DEFAULT_REGISTRY));
        }
    }
}
