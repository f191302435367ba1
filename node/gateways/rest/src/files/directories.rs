//! Finds the directory that a path without a final slash names. Clients of SeaweedFS write directories in that way.
//!
//! Invariant: a file and a directory may have the same name, as in S3. The path without the slash then names the file.

use meridian_object::{ListRequest, ObjectError, Objects, RefusalCode};

use super::moving::{is_missing, read_of};
use super::path::{Directory, FileName, FilePath};
use super::responses::refused;

/// The directory with the name of `file`, if it exists.
pub(super) async fn named_like(objects: &Objects, file: &FileName) -> Result<Option<Directory>, ObjectError> {
    let directory = file.as_directory();
    let request = ListRequest {
        bucket: directory.bucket.clone(),
        prefix: directory.prefix.clone(),
        delimiter: None,
        after: None,
        limit: 1,
    };
    let page = objects.list(request).await?;
    Ok((page.truncated || !page.entries.is_empty()).then_some(directory))
}

/// Like `named_like`, but `None` if the file exists. A listing costs more than a read, so the file is read first.
pub(super) async fn instead_of(objects: &Objects, file: &FileName) -> Result<Option<Directory>, ObjectError> {
    if is_there(objects, file).await? { Ok(None) } else { named_like(objects, file).await }
}

async fn is_there(objects: &Objects, file: &FileName) -> Result<bool, ObjectError> {
    match objects.head(read_of(file)).await {
        Ok(_) => Ok(true),
        Err(error) if is_missing(&error) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Refuses to create `file` beside a directory of the same name, where the client expects it inside.
pub(super) async fn refuse_beside(objects: &Objects, file: &FileName) -> Result<(), ObjectError> {
    match instead_of(objects, file).await? {
        Some(directory) => Err(needs_slash(&directory)),
        None => Ok(()),
    }
}

/// The source and the destination of a copy or a move.
pub(super) struct Transfer {
    pub from: FilePath,
    pub to: FilePath,
}

impl Transfer {
    /// Reads a source without a slash as the directory that it names, and its destination as the new name.
    ///
    /// # Errors
    /// `Conflict` if the destination exists, and the request does not say whether the source replaces it or goes
    /// into it.
    pub(super) async fn resolved(self, objects: &Objects) -> Result<Self, ObjectError> {
        let FilePath::File(source) = &self.from else { return Ok(self) };
        let Some(from) = instead_of(objects, source).await? else {
            if let FilePath::File(to) = &self.to {
                refuse_beside(objects, to).await?;
            }
            return Ok(self);
        };
        match &self.to {
            FilePath::File(to) if !is_there(objects, to).await? && named_like(objects, to).await?.is_none() => {
                Ok(Self { from: FilePath::Directory(from), to: FilePath::Directory(to.as_directory()) })
            }
            _ => Err(needs_slash(&from)),
        }
    }
}

fn needs_slash(directory: &Directory) -> ObjectError {
    refused(RefusalCode::Conflict, format!("{} is a directory: end its path with a slash", directory.path()))
}
