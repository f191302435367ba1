//! Properties that WebDAV clients set, and that the server stores without interpreting them ("dead properties", RFC
//! 4918 §4.1).
//!
//! Properties may be larger than the metadata of an object, so the properties of a file are stored in a separate
//! object. Its key is `.meridian/properties/PATH.properties`, in the same bucket. When a file is copied or renamed
//! through WebDAV, its properties are copied or renamed too.

use dav_server::fs::DavProp;
use meridian_files::{FileAttributes, FileError, FileKind, FileTree};
use serde::{Deserialize, Serialize};

/// The maximum size of the stored properties of one file, in bytes.
const SIZE_MAX: usize = 64 << 10;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Property {
    namespace: Option<String>,
    name: String,
    prefix: Option<String>,
    xml: Option<String>,
}

impl Property {
    fn is_same(&self, other: &DavProp) -> bool {
        (self.namespace.as_ref(), &self.name) == (other.namespace.as_ref(), &other.name)
    }
}

/// The properties of the files of one bucket.
#[derive(Clone)]
pub(super) struct Properties(pub FileTree);

/// The name of the object that stores the properties of `path`. The suffix avoids a name collision: if `path` is a
/// directory, the name without the suffix is already used for the directory that holds the properties of its files.
fn document(path: &str) -> String {
    format!("{path}.properties")
}

impl Properties {
    async fn read(&self, path: &str) -> Result<Vec<Property>, FileError> {
        let key = self.0.key(&document(path))?;
        match self.0.client().read_whole(self.0.bucket(), &key).await {
            Ok((_, text)) => Ok(serde_json::from_slice(&text).unwrap_or_default()),
            Err(FileError::NotFound) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    pub async fn all(&self, path: &str) -> Result<Vec<DavProp>, FileError> {
        let shown = |property: Property| DavProp {
            name: property.name,
            prefix: property.prefix,
            namespace: property.namespace,
            xml: property.xml.map(String::into_bytes),
        };
        Ok(self.read(path).await?.into_iter().map(shown).collect())
    }

    /// Applies all changes in one write. A change with `true` sets its property, and a change with `false` removes it.
    pub async fn change(&self, path: &str, changes: &[(bool, DavProp)]) -> Result<(), FileError> {
        let mut properties = self.read(path).await?;
        for (is_set, changed) in changes {
            properties.retain(|property| !property.is_same(changed));
            if *is_set {
                properties.push(Property {
                    namespace: changed.namespace.clone(),
                    name: changed.name.clone(),
                    prefix: changed.prefix.clone(),
                    xml: changed.xml.as_ref().map(|xml| String::from_utf8_lossy(xml).into_owned()),
                });
            }
        }
        let text = serde_json::to_vec(&properties).map_err(|error| FileError::Failed(error.to_string()))?;
        if text.len() > SIZE_MAX {
            return Err(FileError::AttributesTooLarge);
        }
        let attributes = FileAttributes::new(FileKind::File, 0o600, self.0.owner(), self.0.client().now_ns());
        let (key, metadata) = (self.0.key(&document(path))?, attributes.metadata()?);
        self.0.client().put((self.0.bucket(), &key), &metadata, text.into(), None).await.map(drop)
    }

    pub async fn rename(&self, from: &str, to: &str) -> Result<(), FileError> {
        self.remove(to).await?;
        ignoring_missing(self.0.rename(&document(from), &document(to), false).await)?;
        match self.0.rename(from, to, false).await {
            // Ignore the error if the destination already exists. Such a destination holds leftover properties, whose
            // files were deleted by S3 clients.
            Err(FileError::NotEmpty | FileError::Exists) => Ok(()),
            renamed => ignoring_missing(renamed),
        }
    }

    /// Copies the properties of a file or directory. The properties of the files within a directory are not copied.
    pub async fn copy(&self, from: &str, to: &str) -> Result<(), FileError> {
        ignoring_missing(self.0.copy(&document(from), &document(to)).await)
    }

    pub async fn remove(&self, path: &str) -> Result<(), FileError> {
        self.0.client().delete(self.0.bucket(), &self.0.key(&document(path))?).await
    }
}

fn ignoring_missing(outcome: Result<(), FileError>) -> Result<(), FileError> {
    match outcome {
        Err(FileError::NotFound) => Ok(()),
        outcome => outcome,
    }
}
