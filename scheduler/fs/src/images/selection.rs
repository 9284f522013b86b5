//! Chooses one image in an archive that holds several, for `oci`.

use super::error::ImageError;

const MAX_LISTED: usize = 20;

/// An image of an archive.
#[derive(Debug)]
pub(super) struct Candidate {
    pub(super) tags: Vec<String>,
    /// Equal for equal images.
    pub(super) id: String,
}

impl Candidate {
    /// `app:1` and `1` both name `example.org/app:1`.
    fn is_called(&self, name: &str) -> bool {
        let ends_with_name = |tag: &String| {
            let start = tag.strip_suffix(name);
            start.is_some_and(|start| start.is_empty() || start.ends_with(['/', ':']))
        };
        self.id == name || self.tags.iter().any(ends_with_name)
    }
}

/// Returns the position of the image that `select` names. Without that, it takes the only image,
/// or the one with the `name` that the import is to get.
pub(super) fn select_image(
    candidates: &[Candidate],
    select: Option<&str>,
    name: &str,
) -> Result<usize, ImageError> {
    let find_only = |fits: &dyn Fn(&Candidate) -> bool| {
        let mut fitting = candidates.iter().enumerate().filter(|(_, c)| fits(c));
        let (position, first) = fitting.next()?;
        fitting.all(|(_, c)| c.id == first.id).then_some(position)
    };
    let tag = name.rsplit_once(':').map(|(_, tag)| tag);
    let found = match select {
        Some(select) => find_only(&|c| c.is_called(select)),
        // Layouts keep untagged entries for attestations, and for images whose tag has moved.
        None => find_only(&|_| true)
            .or_else(|| find_only(&|c| !c.tags.is_empty()))
            .or_else(|| find_only(&|c| c.is_called(name)))
            .or_else(|| find_only(&|c| c.tags.iter().any(|t| Some(t.as_str()) == tag))),
    };
    found.ok_or_else(|| {
        let shown = candidates.iter().take(MAX_LISTED);
        let shown = shown.map(|c| format!("{:.200}", c.tags.first().unwrap_or(&c.id)));
        let shown = Vec::from_iter(shown).join(", ");
        let why = match (select, candidates.len()) {
            (_, 0) => "it has no image".to_owned(),
            (Some(select), _) => format!("{select:.200?} does not name one of its images: {shown}"),
            (None, n) => format!("it has {n} images: {shown}; choose one with --select"),
        };
        ImageError::NoMatch { why }
    })
}
