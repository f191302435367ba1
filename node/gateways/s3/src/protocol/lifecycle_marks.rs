//! The XML comments before a stored lifecycle document. They hold what S3's document has no element for.

const VARIES: &str = "<!--varies_by_storage_class-->";
const TRANSITIONS: &str = "<!--transitions-->";

#[derive(Debug, Clone, Copy)]
pub(crate) struct Marks {
    /// The minimum object size for transitions is not S3's default.
    pub size_min_varies: bool,
    /// The transitions were checked, and apply. Earlier releases stored them without any effect, and an upgrade must
    /// not begin to move data.
    pub moves: bool,
}

impl Marks {
    pub fn of(text: &str) -> Self {
        let rest = text.strip_prefix(VARIES);
        Self { size_min_varies: rest.is_some(), moves: rest.unwrap_or(text).starts_with(TRANSITIONS) }
    }

    pub fn before(self, document: &str) -> String {
        [if self.size_min_varies { VARIES } else { "" }, if self.moves { TRANSITIONS } else { "" }, document].concat()
    }
}
