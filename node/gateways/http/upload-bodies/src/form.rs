//! Parses a browser form (`multipart/form-data`) as it arrives. The fields are read first, and the file is then
//! returned as a stream.
//!
//! Invariants: the fields that precede the file have at most `FIELDS_SIZE_MAX` bytes of names and values. At most
//! `AHEAD_SIZE_MAX` bytes are read before the file begins. The file is never buffered whole, and ends only at the
//! form's boundary.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/API/RESTObjectPOST.html>

use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use multer::{Field, Multipart};

/// Maximum size of the names and values before the file (S3: 20 KB).
const FIELDS_SIZE_MAX: usize = 20 << 10;
/// Maximum number of fields before the file.
const FIELDS_MAX: usize = 256;
/// Maximum number of bytes that are read before the file begins. The limit is checked before each piece of the body is
/// read, so the last piece may exceed it.
const AHEAD_SIZE_MAX: u64 = 128 << 10;

/// The error type of a body's byte stream.
pub type StreamError = Box<dyn Error + Send + Sync>;
/// The bytes of a form's file.
pub type FileStream = Pin<Box<dyn Stream<Item = Result<Bytes, StreamError>> + Send>>;

/// A form, read up to the beginning of its file.
pub struct Form {
    /// The name and value of each field, in the order in which the form contains them. Names are in lower case.
    pub fields: Vec<(String, String)>,
    /// The file's name as the browser sent it, without directories.
    pub file_name: String,
    /// False if the file is sent as a plain field.
    pub has_file_name: bool,
    pub file: FileStream,
}

/// Why a form could not be read.
#[derive(Debug, thiserror::Error)]
pub enum FormError {
    /// Also returned if reading the request body failed. In that case, the caller must get the cause from the body
    /// stream.
    #[error("the body is not well-formed multipart/form-data")]
    Malformed(#[source] Option<multer::Error>),
    #[error("the fields before the file are too large or too many")]
    FieldsTooLarge,
    #[error("the form has no file")]
    NoFile,
}

impl Form {
    /// Reads the form up to the start of its file. Fields after the file are ignored, as in S3.
    ///
    /// # Errors
    /// Any variant of `FormError`.
    pub async fn read<S>(body: S, content_type: &str) -> Result<Self, FormError>
    where
        S: Stream<Item = Result<Bytes, StreamError>> + Send + Unpin + 'static,
    {
        let boundary = multer::parse_boundary(content_type).map_err(|failure| FormError::Malformed(Some(failure)))?;
        let search = Arc::new(Search::default());
        let mut form = Multipart::new(Searched { body, search: Arc::clone(&search) }, boundary);
        let failed = |failure| match search.is_over() {
            true => FormError::FieldsTooLarge,
            false => FormError::Malformed(Some(failure)),
        };
        let (mut fields, mut size) = (Vec::new(), 0);
        while let Some(mut field) = form.next_field().await.map_err(failed)? {
            let name = field.name().ok_or(FormError::Malformed(None))?.to_ascii_lowercase();
            if name == "file" {
                search.found.store(true, Ordering::Relaxed);
                let file_name = base_name(field.file_name().unwrap_or_default()).to_owned();
                return Ok(Self {
                    fields,
                    file_name,
                    has_file_name: field.file_name().is_some(),
                    file: file_stream(form, field),
                });
            }
            let mut value = Vec::new();
            while let Some(piece) = field.chunk().await.map_err(failed)? {
                if size + name.len() + value.len() + piece.len() > FIELDS_SIZE_MAX {
                    return Err(FormError::FieldsTooLarge);
                }
                value.extend_from_slice(&piece);
            }
            size += name.len() + value.len();
            if fields.len() == FIELDS_MAX {
                return Err(FormError::FieldsTooLarge);
            }
            fields.push((name, String::from_utf8(value).map_err(|_| FormError::Malformed(None))?));
        }
        Err(FormError::NoFile)
    }

    /// The first value of a field.
    pub fn field(&self, wanted: &str) -> Option<&str> {
        field_of(&self.fields, wanted)
    }
}

/// The first value of a field.
pub fn field_of<'f>(fields: &'f [(String, String)], wanted: &str) -> Option<&'f str> {
    fields.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.as_str())
}

/// The stream owns `form` as well as `file`, because `form` reads the body.
fn file_stream(form: Multipart<'static>, file: Field<'static>) -> FileStream {
    let pieces = stream::unfold(Some((form, file)), |state| async move {
        let (form, mut file) = state?;
        match file.chunk().await {
            Ok(Some(piece)) => Some((Ok(piece), Some((form, file)))),
            Ok(None) => None,
            Err(failure) => Some((Err(Box::new(failure) as StreamError), None)),
        }
    });
    pieces.boxed()
}

/// Removes the directories: some browsers send the whole path.
fn base_name(path: &str) -> &str {
    path.rsplit(['/', '\\']).next().unwrap_or_default()
}

/// Tracks how many bytes of the body were read, and whether the file field has been found.
#[derive(Default)]
struct Search {
    found: AtomicBool,
    read: AtomicU64,
}

impl Search {
    /// Whether more than `AHEAD_SIZE_MAX` bytes were read before the file began.
    fn is_over(&self) -> bool {
        !self.found.load(Ordering::Relaxed) && self.read.load(Ordering::Relaxed) > AHEAD_SIZE_MAX
    }
}

/// A body that fails once the search for the file has exceeded its limit.
struct Searched<S> {
    body: S,
    search: Arc<Search>,
}

#[derive(Debug, thiserror::Error)]
#[error("no file within the first {AHEAD_SIZE_MAX} bytes of a form")]
struct FileNotFound;

impl<S: Stream<Item = Result<Bytes, StreamError>> + Unpin> Stream for Searched<S> {
    type Item = Result<Bytes, StreamError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.search.is_over() {
            return Poll::Ready(Some(Err(Box::new(FileNotFound))));
        }
        let polled = Pin::new(&mut self.body).poll_next(cx);
        if let Poll::Ready(Some(Ok(bytes))) = &polled {
            self.search.read.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        }
        polled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TYPE: &str = "multipart/form-data; boundary=xyz";

    fn field(name: &str, value: &str) -> String {
        format!("--xyz\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n")
    }

    fn file(name: &str, content: &str) -> String {
        format!(
            "--xyz\r\nContent-Disposition: form-data; name=\"file\"; filename=\"{name}\"\r\nContent-Type: a/b\r\n\r\n\
             {content}\r\n"
        )
    }

    /// Reads a form that arrives in pieces of `step` bytes.
    async fn read(body: String, step: usize) -> Result<Form, FormError> {
        let pieces: Vec<Result<Bytes, StreamError>> =
            body.as_bytes().chunks(step).map(|piece| Ok(Bytes::copy_from_slice(piece))).collect();
        Form::read(stream::iter(pieces), TYPE).await
    }

    async fn bytes_of(file: FileStream) -> Result<Vec<u8>, StreamError> {
        let pieces: Vec<Result<Bytes, StreamError>> = file.collect().await;
        Ok(pieces.into_iter().collect::<Result<Vec<_>, _>>()?.concat())
    }

    #[tokio::test]
    async fn fields_before_the_file_are_read_and_fields_after_it_are_ignored() {
        let body =
            [field("kEy", "a/${filename}"), field("x", ""), file("C:\\d\\f.txt", "by\r\n--xytes"), field("y", "z")];
        for step in [1, 7, 10_000] {
            let form = read(format!("{}--xyz--\r\n", body.concat()), step).await.unwrap();
            assert_eq!(form.fields, [("key".to_owned(), "a/${filename}".to_owned()), ("x".to_owned(), String::new())]);
            assert_eq!(
                (form.file_name.as_str(), form.field("key"), form.field("y")),
                ("f.txt", Some("a/${filename}"), None)
            );
            assert_eq!(bytes_of(form.file).await.unwrap(), b"by\r\n--xytes");
        }
    }

    #[tokio::test]
    async fn a_file_without_a_closing_boundary_is_an_error() {
        let form = read(format!("{}{}", field("key", "k"), file("f", "cut").trim_end()), 5).await.unwrap();
        assert!(bytes_of(form.file).await.is_err());
    }

    #[tokio::test]
    async fn malformed_forms_and_forms_without_a_file_are_refused() {
        let none = read(format!("{}--xyz--\r\n", field("key", "k")), 9).await;
        assert!(matches!(none, Err(FormError::NoFile)));
        assert!(matches!(read("no form".to_owned(), 9).await, Err(FormError::Malformed(_))));
        let without = Form::read(stream::empty(), "multipart/form-data").await;
        assert!(matches!(without, Err(FormError::Malformed(_))), "no boundary");
    }

    #[tokio::test]
    async fn fields_before_the_file_are_limited_in_size_and_number() {
        let large = format!("{}{}", field("key", &"k".repeat(30_000)), file("f", ""));
        let headers = format!("--xyz\r\nContent-Disposition: {}", "a".repeat(1 << 20));
        let many = (0..300).map(|number| field(&number.to_string(), "")).collect();
        for (body, step) in [(large, 999), (headers, 4096), (many, 999)] {
            assert!(matches!(read(body, step).await, Err(FormError::FieldsTooLarge)));
        }
    }
}
