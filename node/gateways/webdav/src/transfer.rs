//! COPY and MOVE, within one bucket.
//!
//! A file replaces a file with one S3 request. If a folder is involved, the steps are:
//!
//! ```text
//! 1  rehearse     the user may copy every key of the source, and delete every key that would disappear
//! 2  set aside    an existing destination is renamed to a name beside it; a MOVE of a folder claims it first
//! 3  transfer     if this fails, the copies are deleted, and the destination gets its name back
//! 4  delete       the old destination
//! ```
//!
//! Invariant: the old destination is deleted only after the new one is complete. If a node fails between the steps, the
//! old destination remains visible as `NAME.replaced-ID`.

use std::convert::Infallible;
use std::time::Duration;

use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use meridian_files::{FileError, FileTree, Found};
use sha2::{Digest, Sha256};

use crate::conditions;
use crate::failure::Failure;
use crate::folders::{note_removal, rehearse_delete};
use crate::headers::{Depth, header_text};
use crate::locks::Change;
use crate::properties::Properties;
use crate::session::{Call, Session, delete_below, each_key, is_folder, object_path};
use crate::target::Target;
use crate::xml::element;

/// The headers with which S3 both reports and requests the encryption and the storage class of an object.
const KEPT_HEADERS: [&str; 3] =
    ["x-amz-storage-class", "x-amz-server-side-encryption", "x-amz-server-side-encryption-aws-kms-key-id"];

/// How long the claim of a MOVE on its destination lasts if it is not renewed, as after the failure of a node.
const CLAIM_KEPT: Duration = Duration::from_secs(60);

struct Transfer<'a> {
    session: &'a Session,
    tree: FileTree,
    from: &'a Target,
    to: &'a Target,
    source: Found,
    is_move: bool,
    /// Whether the content of a folder is transferred too.
    is_deep: bool,
    /// Whether the request is valid only for the version in `source`.
    is_conditional: bool,
}

/// Why a transfer stopped.
enum Halt {
    /// Everything is as it was.
    Refused(Failure),
    /// Something has changed, and the text says what.
    Partly(Failure, String),
}

impl From<Failure> for Halt {
    fn from(failure: Failure) -> Self {
        Self::Refused(failure)
    }
}

pub(crate) async fn run(session: &Session, from: &Target, parts: &Parts) -> Result<Response, Failure> {
    let destination =
        header_text(parts, "destination")?.ok_or_else(|| Failure::bad_request("Destination is missing"))?;
    let to = &Target::of_url(destination)?;
    check_places(from, to)?;
    let may_overwrite = match header_text(parts, "overwrite")? {
        None | Some("T" | "t") => true,
        Some("F" | "f") => false,
        Some(_) => return Err(Failure::bad_request("Overwrite must be T or F")),
    };
    let source = session.find(from).await?.ok_or_else(Failure::not_found)?;
    let (is_move, depth) = (parts.method.as_str() == "MOVE", Depth::of(parts, Depth::Infinity)?);
    if is_folder(&source) && (depth == Depth::One || (is_move && depth == Depth::Zero)) {
        return Err(Failure::bad_request("the Depth of a folder must be infinity, or 0 for COPY"));
    }
    let checked = conditions::check(session, from, Some(&source), parts).await?;
    let tree = session.tree(from);
    // If a condition has looked at the destination, the version that it saw is the one to replace.
    let seen = checked.others.iter().find(|(other, _)| other == to).map(|(_, found)| found.clone());
    let is_seen = seen.is_some();
    let mut replaced = match seen {
        Some(found) => found,
        None => session.find(to).await?,
    };
    // After an interrupted MOVE, the destination holds the only copies of the files that have already moved.
    let is_resumed =
        is_move && is_folder(&source) && replaced.is_some() && tree.has_begun(from.name(), to.name()).await?;
    if is_resumed {
        replaced = None;
    }
    match replaced {
        Some(_) if !may_overwrite => return Err(Failure::precondition()),
        Some(_) => {}
        None => session.check_parent(to).await?,
    }
    if is_move {
        session.locks.check(from, Change::Name, session.access_key(), &checked.tokens)?;
    }
    session.locks.check(to, Change::Name, session.access_key(), &checked.tokens)?;

    let (is_deep, is_conditional) = (depth == Depth::Infinity, checked.is_conditional);
    let transfer = Transfer { session, tree, from, to, source, is_move, is_deep, is_conditional };
    let done = if is_folder(&transfer.source) || replaced.as_ref().is_some_and(is_folder) {
        Box::pin(transfer.in_steps(replaced.as_ref())).await
    } else {
        transfer.file((is_seen || !may_overwrite).then_some(replaced.as_ref())).await.map_err(Halt::Refused)
    };
    match done {
        Ok(()) => {}
        Err(Halt::Refused(failure)) => return Err(failure),
        Err(Halt::Partly(failure, state)) => return Ok(failure.partly(&to.href(false), &state)),
    }

    let (properties, has_members) = (Properties::of(session, from), is_folder(&transfer.source) && is_deep);
    if !is_resumed {
        properties.remove(to.name(), replaced.as_ref().is_some_and(is_folder)).await;
    }
    let copied = properties.copy(from.name(), to.name(), has_members).await;
    if is_move {
        note_removal(session, from).await;
    }
    if let Err(failure) = copied {
        return Ok(failure.partly(&to.href(false), "the files were transferred without their properties"));
    }
    if is_move {
        properties.remove(from.name(), has_members).await;
    }
    Ok(if replaced.is_some() { StatusCode::NO_CONTENT } else { StatusCode::CREATED }.into_response())
}

/// Refuses the pairs of paths for which replacing the destination would destroy a bucket or the source.
fn check_places(from: &Target, to: &Target) -> Result<(), Failure> {
    from.check_changeable()?;
    to.check_changeable()?;
    if from.bucket() != to.bucket() {
        // With this status, a client copies the files itself.
        return Err(Failure::new(StatusCode::BAD_GATEWAY, "the destination is in another bucket"));
    }
    if from.contains(to) || to.contains(from) {
        return Err(Failure::forbidden("the destination is the source, or one of them contains the other"));
    }
    Ok(())
}

fn busy() -> Failure {
    Failure::new(StatusCode::LOCKED, "another request is replacing the destination; try again in a minute")
}

/// Random, so that each version of a claim has its own ETag.
fn claim_text() -> Bytes {
    hex::encode(meridian_env::entropy::upload_bytes()).into()
}

impl Transfer<'_> {
    /// Transfers a file with one request. With `expected`, the destination must be that version, or be missing.
    async fn file(&self, expected: Option<Option<&Found>>) -> Result<(), Failure> {
        let (bucket, from, to) = (self.from.bucket(), self.from.name(), self.to.name());
        let (mut call, source_condition) = if self.is_move {
            let call = Call::new(Method::PUT, bucket, to).query("renameObject");
            (call.header("x-amz-rename-source", object_path(bucket, from)), "x-amz-rename-source-if-match")
        } else {
            (copy_call(self.session, bucket, from, to).await?, "x-amz-copy-source-if-match")
        };
        if self.is_conditional {
            call = call.header(source_condition, format!("\"{}\"", self.source.etag));
        }
        if let Some(expected) = expected {
            call = call.replacing(expected);
        }
        self.session.call(&call, Bytes::new()).await.map(drop)
    }

    async fn in_steps(&self, replaced: Option<&Found>) -> Result<(), Halt> {
        let moves_folder = self.is_move && is_folder(&self.source);
        if moves_folder && replaced.is_none() {
            return self.onto_nothing().await; // the rename of a folder checks its keys itself
        }
        self.rehearse(replaced).await?;
        let Some(replaced) = replaced else { return self.onto_nothing().await };
        if !moves_folder || !is_folder(replaced) {
            return self.replace(replaced).await;
        }
        let claim = self.claim().await?;
        let done = tokio::select! {
            done = async { self.check_unmoved().await?; self.replace(replaced).await } => done,
            never = self.renew(&claim) => match never {},
        };
        if let Err(error) = self.session.client.delete(self.to.bucket(), &claim).await {
            tracing::warn!(%error, claim, "the claim of an ended MOVE was not deleted; it expires");
        }
        done
    }

    /// Steps 2 to 4.
    async fn replace(&self, replaced: &Found) -> Result<(), Halt> {
        let (bucket, to) = (self.to.bucket(), self.to.name());
        let aside = format!("{to}.replaced-{:08x}", meridian_env::entropy::below(1 << 32));
        let kept = format!("the old destination is kept, wholly or in part, as {aside}");
        let halt = match self.rename(to, &aside).await {
            Err(Halt::Refused(failure)) => return Err(Halt::Refused(failure)),
            Err(Halt::Partly(failure, _)) => return Err(Halt::Partly(failure, kept)),
            // Claims do not exclude the requests of other datacenters, whose files may have been set aside too.
            Ok(()) => match self.check_unmoved().await {
                Ok(()) => self.onto_nothing().await.err(),
                Err(failure) => Some(Halt::Refused(failure)),
            },
        };
        match halt {
            None => {}
            Some(Halt::Partly(failure, state)) => return Err(Halt::Partly(failure, format!("{state}; {kept}"))),
            Some(Halt::Refused(failure)) => {
                let is_restored = self.rename(&aside, to).await.is_ok();
                return Err(if is_restored { Halt::Refused(failure) } else { Halt::Partly(failure, kept) });
            }
        }
        let deleted = if is_folder(replaced) {
            delete_below(&self.tree, &aside).await.map_err(Failure::from)
        } else {
            self.session.client.delete(bucket, &aside).await.map_err(Failure::from)
        };
        deleted.map_err(|failure| Halt::Partly(failure, format!("the transfer is complete; {kept}")))
    }

    /// Takes the claim on the destination, and returns its key. Without a claim, a second request would take the files
    /// that the first one has moved for the old destination, and delete them. The claim also shows that the user can
    /// store and read the record of a rename. If not, the destination may be the first half of an interrupted MOVE.
    async fn claim(&self) -> Result<String, Failure> {
        let (client, bucket) = (&self.session.client, self.from.bucket());
        let key =
            self.tree.reserved("renames").key(&format!("claim-{}", hex::encode(Sha256::digest(self.to.name()))))?;
        let taking = async {
            let old = match client.head(bucket, &key).await {
                Ok(old) if client.now_ns() - old.stored_ns < CLAIM_KEPT.as_nanos() as i128 => return Err(busy()),
                Ok(old) => Some(old.etag),
                Err(FileError::NotFound) => None,
                Err(error) => return Err(Failure::from(error)),
            };
            let put = Call::new(Method::PUT, bucket, &key);
            let put = match old {
                Some(etag) => put.header("if-match", format!("\"{etag}\"")),
                None => put.replacing(None),
            };
            self.session.call(&put, claim_text()).await
        };
        let Err(Failure { status, message, .. }) = taking.await else { return Ok(key) };
        if [StatusCode::LOCKED, StatusCode::PRECONDITION_FAILED].contains(&status) {
            return Err(busy());
        }
        let advice = "a folder replaces a folder only if the user can write below .meridian/renames/; \
            delete the destination first, or move the files one by one";
        Err(Failure::new(status, format!("{advice} ({message})")))
    }

    /// Keeps a claim from expiring; never returns.
    async fn renew(&self, claim: &str) -> Infallible {
        loop {
            tokio::time::sleep(CLAIM_KEPT / 4).await;
            // If the claim is lost, `replace` still checks for another request before it deletes anything.
            let _ = self.session.call(&Call::new(Method::PUT, self.to.bucket(), claim), claim_text()).await;
        }
    }

    /// Fails if another request is moving the source to the destination, or has done so.
    async fn check_unmoved(&self) -> Result<(), Failure> {
        if self.tree.has_begun(self.from.name(), self.to.name()).await? {
            return Err(busy());
        }
        self.session.find(self.from).await?.map(drop).ok_or_else(Failure::not_found)
    }

    async fn rehearse(&self, replaced: Option<&Found>) -> Result<(), Failure> {
        let (session, bucket, from, to) = (self.session, self.from.bucket(), self.from.name(), self.to.name());
        let is_move = self.is_move;
        let one = |key: String| async move {
            let copy = Call::new(Method::PUT, bucket, &format!("{to}{}", &key[from.len()..]));
            let copy = copy.header("x-amz-copy-source", object_path(bucket, &key));
            session.rehearse(copy, "x-amz-copy-source-if-match").await?;
            if is_move {
                session.rehearse(Call::new(Method::DELETE, bucket, &key), "if-match").await?;
            }
            Ok::<(), Failure>(())
        };
        if !is_folder(&self.source) {
            one(from.to_owned()).await?;
        } else if self.is_deep {
            each_key(&self.tree, from, one).await?;
        }
        match replaced {
            Some(replaced) if is_folder(replaced) => Ok(rehearse_delete(session, &self.tree, to).await?),
            Some(_) => session.rehearse(Call::new(Method::DELETE, bucket, to), "if-match").await,
            None => Ok(()),
        }
    }

    /// Transfers the source to a destination that does not exist.
    async fn onto_nothing(&self) -> Result<(), Halt> {
        let (session, bucket, from, to) = (self.session, self.from.bucket(), self.from.name(), self.to.name());
        if !is_folder(&self.source) {
            return Ok(self.file(Some(None)).await?);
        }
        if self.is_move {
            return self.rename(from, to).await;
        }
        if !self.is_deep {
            return Ok(self.tree.make_directory(to, &self.source.attributes).await.map_err(Failure::from)?);
        }
        // The copies that this request has made, as far as they are remembered. Only these may be deleted again:
        // another client may be writing into the new folder already.
        let made = parking_lot::Mutex::new(Copies::default());
        let copies = &made;
        let copied = each_key(&self.tree, from, |key| async move {
            let new = format!("{to}{}", &key[from.len()..]);
            let call = copy_call(session, bucket, &key, &new).await?.replacing(None);
            let response = session.call(&call, Bytes::new()).await?;
            copies.lock().note(new, element(response.body(), "ETag").unwrap_or_default());
            Ok::<(), Failure>(())
        })
        .await;
        let Err(stopped) = copied else { return Ok(()) };
        let Copies { known, mut are_left } = made.into_inner();
        for (key, etag) in known {
            let delete = Call::new(Method::DELETE, bucket, &key).header("if-match", etag);
            if session.call(&delete, Bytes::new()).await.is_err() {
                are_left = true;
                break;
            }
        }
        let failure = Failure::from(stopped);
        Err(if are_left { Halt::Partly(failure, "some files were copied".to_owned()) } else { Halt::Refused(failure) })
    }

    /// Renames a file or folder to a name that does not exist, or continues such a rename.
    async fn rename(&self, from: &str, to: &str) -> Result<(), Halt> {
        let Err(error) = self.tree.rename(from, to, true).await else { return Ok(()) };
        // `Exists` means that another client has taken the name.
        if error == FileError::Exists || matches!(self.tree.find(to).await, Err(FileError::NotFound)) {
            return Err(Halt::Refused(error.into()));
        }
        Err(Halt::Partly(error.into(), "some files may have moved; repeat the request".to_owned()))
    }
}

/// The copies that a failed COPY of a folder has to delete.
#[derive(Default)]
struct Copies {
    /// Keys with their ETags.
    known: Vec<(String, String)>,
    /// Whether there are copies that can't be deleted.
    are_left: bool,
}

impl Copies {
    const KNOWN_MAX: usize = 10_000;

    fn note(&mut self, key: String, etag: String) {
        if self.are_left || self.known.len() >= Self::KNOWN_MAX {
            *self = Self { known: Vec::new(), are_left: true };
        } else {
            self.known.push((key, etag));
        }
    }
}

/// A CopyObject request that stores the copy like its source. Without the headers, S3 would store plain text, and
/// perhaps outside the datacenters of its class.
async fn copy_call(session: &Session, bucket: &str, from: &str, to: &str) -> Result<Call, Failure> {
    let source = session.call(&Call::new(Method::HEAD, bucket, from), Bytes::new()).await?;
    let mut call = Call::new(Method::PUT, bucket, to).header("x-amz-copy-source", object_path(bucket, from));
    for name in KEPT_HEADERS {
        if let Some(value) = meridian_files::kept_header(source.headers(), name) {
            call = call.header(name, value);
        }
    }
    Ok(call)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_destination_never_is_a_bucket_or_overlaps_the_source() {
        let check = |from: &str, to: &str| {
            let of = |path: &str| Target::of(&format!("/dav/{path}")).unwrap();
            check_places(&of(from), &of(to)).map_err(|failure| failure.status.as_u16())
        };
        for (one, other) in [("box/a", "box/"), ("box/a", ""), ("box/a/", "box/a"), ("box/a/b", "box/a/")] {
            assert_eq!((check(one, other), check(other, one)), (Err(403), Err(403)), "{one} {other}");
        }
        assert_eq!((check("box/a", "other/a"), check("box/a", "box/ab")), (Err(502), Ok(())));
    }
}
