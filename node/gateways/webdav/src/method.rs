//! The methods of WebDAV.

/// The value of the header `Allow`.
pub(crate) const METHODS: &str =
    "OPTIONS, GET, HEAD, PUT, DELETE, MKCOL, COPY, MOVE, PROPFIND, PROPPATCH, LOCK, UNLOCK";

/// The methods that WebDAV serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DavMethod {
    Options,
    Get,
    Head,
    Put,
    Delete,
    Mkcol,
    Copy,
    Move,
    Propfind,
    Proppatch,
    Lock,
    Unlock,
}

impl DavMethod {
    /// In the order of their names in the header `Allow`.
    pub const ALL: [Self; 12] = [
        Self::Options,
        Self::Get,
        Self::Head,
        Self::Put,
        Self::Delete,
        Self::Mkcol,
        Self::Copy,
        Self::Move,
        Self::Propfind,
        Self::Proppatch,
        Self::Lock,
        Self::Unlock,
    ];

    pub(crate) fn of(name: &str) -> Option<Self> {
        METHODS.split(", ").zip(Self::ALL).find_map(|(known, method)| (known == name).then_some(method))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_method_is_found_by_its_name() {
        for method in DavMethod::ALL {
            assert_eq!(DavMethod::of(&format!("{method:?}").to_uppercase()), Some(method));
        }
        assert_eq!(DavMethod::of("PATCH"), None);
    }
}
