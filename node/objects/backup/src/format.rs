//! The names, headers and parts of the objects in a backup (docs/formats/backup.md). No I/O.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use http::{HeaderName, HeaderValue};
use meridian_index::{Attributes, BucketRow, ObjectVersion, PartSize};
use meridian_object::CONTENT_TYPE_DEFAULT;
use meridian_remote::object_store::path::Path;
use meridian_remote::object_store::{self, Attribute, TagSet};
use meridian_sigv4::percent_decoded;
use meridian_types::{ObjectKey, Stamp};

/// The user metadata that a backup adds (docs/formats/backup.md).
const BACKUP_MARK: &str = "meridianbackup";
const BACKUP_HEADERS: &str = "meridianheaders";
const TAGS: &str = "x-amz-tagging";
/// The name of the `Checksum` in `BACKUP_HEADERS`.
const CHECKSUM: &str = "md5";
/// Names below this folder belong to the backup itself.
const RESERVED: &str = ".meridian/";
/// The folder of the writes that a cloud drive has copied aside.
pub const LOST: &str = ".meridian/lost/";
/// The folder of the keys that are not stored under their own names.
pub const ESCAPED: &str = ".meridian/escaped/";
/// Stores that keep objects in files limit a name between two slashes to 255 bytes.
const SEGMENT_LENGTH_MAX: usize = 200;
const PART_SIZE: u64 = 8 << 20;
/// Objects and parts up to this size are sent as the client sent them, so that they keep their ETag.
const KEPT_SIZE_MAX: u64 = 32 << 20;
/// Limits of S3.
const PART_SIZE_MIN: u64 = 5 << 20;
const PARTS_MAX: u64 = 10_000;

/// Says which write of which bucket a remote object is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mark {
    pub source: String,
    /// `ObjectVersion::order` of the write.
    pub stamp: Stamp,
    /// Covers what can change without a new stamp.
    digest: String,
    /// The write-back of a cloud drive has made it, not a backup.
    pub is_of_drive: bool,
}

impl Mark {
    pub fn new(source: &str, stamp: Stamp, etag: &str, attributes: &Attributes) -> Self {
        let text = format!("{etag} {} {}", encoded(&attributes.user_metadata), encoded(&attributes.tags));
        Self { source: source.to_owned(), stamp, digest: short_hash(text.as_bytes()), is_of_drive: false }
    }

    pub fn of(remote: &object_store::Attributes) -> Option<Self> {
        let parts: Vec<&str> = remote.get(&Attribute::Metadata(BACKUP_MARK.into()))?.split('-').collect();
        let (["1", source, stamp, digest] | ["1", source, stamp, digest, "drive"]) = parts[..] else { return None };
        let stamp = Stamp::from_bytes(hex::decode(stamp).ok()?.try_into().ok()?).ok()?;
        Some(Self { source: source.to_owned(), stamp, digest: digest.to_owned(), is_of_drive: parts.len() > 4 })
    }

    /// Whether a row with this stamp is older than the marked write, or may be its fall-back.
    pub fn is_reverted_by(&self, row: Stamp) -> bool {
        let is_second = meridian_index::is_derived(self.stamp);
        row != self.stamp && row.timestamp <= if is_second { self.stamp.timestamp.next() } else { self.stamp.timestamp }
    }

    /// Whether the marked write is newer than `row`. A fall-back sorts above the lost write, but keeps an older time.
    pub fn is_newer_than(&self, row: &ObjectVersion) -> bool {
        self.stamp != row.order() && (self.stamp > row.stamp || self.stamp.timestamp.unix_ms() > row.modified_ms())
    }

    fn text(&self) -> String {
        let writer = if self.is_of_drive { "-drive" } else { "" };
        format!("1-{}-{}-{}{writer}", self.source, hex::encode(self.stamp.to_bytes()), self.digest)
    }
}

/// What a cloud drive stores with a write, so that a datacenter without its row can verify the bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Checksum {
    /// In bytes. It shows most changes by programs that keep the metadata.
    pub size: u64,
    pub md5: [u8; 16],
}

impl Checksum {
    pub fn of(remote: &object_store::Attributes) -> Option<Self> {
        let packed = remote.get(&Attribute::Metadata(BACKUP_HEADERS.into()))?;
        let (_, text) = form_urlencoded::parse(packed.as_bytes()).find(|(name, _)| name == CHECKSUM)?;
        let (size, md5) = text.split_once('-')?;
        Some(Self { size: size.parse().ok()?, md5: hex::decode(md5).ok()?.try_into().ok()? })
    }

    fn text(&self) -> String {
        format!("{}-{}", self.size, hex::encode(self.md5))
    }
}

/// Whether a remote object with these attributes is the upload of `row`, with its present tags and metadata.
pub fn holds(remote: &object_store::Attributes, row: &ObjectVersion) -> bool {
    let (Some(mark), Some(body)) = (Mark::of(remote), row.body()) else { return false };
    let expected = Mark::new(&mark.source, row.order(), &body.etag, &body.attributes_now());
    (mark.stamp, mark.digest) == (expected.stamp, expected.digest)
}

/// Whether an object was written by a backup, of this or another cluster.
pub fn is_copy(attributes: &Attributes) -> bool {
    attributes.user_metadata.iter().any(|(name, _)| name == BACKUP_MARK)
}

/// Whether an object has come from the bucket `source` through one or more backups.
pub fn is_copy_from(attributes: &Attributes, source: &str) -> bool {
    let mut added = attributes.user_metadata.iter().filter(|(name, _)| name == BACKUP_MARK || name == BACKUP_HEADERS);
    added.any(|(_, value)| value.contains(source))
}

/// Identifies a bucket. Its id alone would be the same in another cluster.
pub fn source_of(bucket: &BucketRow) -> String {
    short_hash(&[&bucket.id.0[..], &bucket.created.to_bytes()].concat())
}

fn short_hash(bytes: &[u8]) -> String {
    hex::encode(&blake3::hash(bytes).as_bytes()[..8])
}

fn encoded(pairs: &[(String, String)]) -> String {
    form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish()
}

/// The path that is exactly `key` below `prefix`. There is none for a key with a control character, or with `.`, `..`
/// or nothing before a slash. Do not pass the path to a `PrefixStore`, which drops a final slash.
pub fn plain_path(prefix: &str, key: &str) -> Option<Path> {
    let text = if prefix.is_empty() { key.to_owned() } else { format!("{prefix}/{key}") };
    let path = Path::parse(&text).ok()?;
    Some(if text.ends_with('/') { path.join("") } else { path }).filter(|path| path.as_ref() == text)
}

/// The path for a request. For Azure, the library drops one final slash, so `a/` would name the object `a`.
pub fn request_path(store: &dyn object_store::ObjectStore, path: Path) -> Path {
    if path.as_ref().ends_with('/') && store.to_string().contains("MicrosoftAzure") { path.join("") } else { path }
}

/// The name of a key below the prefix of its backup.
pub fn name_of(key: &str) -> String {
    if plain_path("", key).is_some() && !format!("/{key}").contains(&format!("/{RESERVED}")) {
        return key.to_owned();
    }
    escaped_name(key)
}

/// The name of a key that a store can't keep as it is.
pub fn escaped_name(key: &str) -> String {
    let escaped = form_urlencoded::byte_serialize(key.as_bytes()).collect::<String>().replace('.', "%2E");
    let escaped = escaped.replace("XLDIR_", "XLDIR%5F"); // MinIO's mark of a folder
    let segments: Vec<_> = escaped.as_bytes().chunks(SEGMENT_LENGTH_MAX).map(String::from_utf8_lossy).collect();
    // With `~`, no folder has the name of an object.
    format!("{ESCAPED}{}", segments.join("~/"))
}

/// Reverses `name_of` and `escaped_name`. If the name begins with the folder of its backup, so does the key.
pub fn key_of(name: &str) -> Option<ObjectKey> {
    let Some((folder, escaped)) = name.split_once(ESCAPED).filter(|(it, _)| it.is_empty() || it.ends_with('/')) else {
        return name.parse().ok().filter(|_| name_of(name) == name);
    };
    let key = form_urlencoded::parse(escaped.replace("~/", "").as_bytes()).next()?.0.into_owned();
    format!("{folder}{key}").parse().ok().filter(|_| escaped_name(&key) == name[folder.len()..])
}

/// Where a cloud drive keeps a write that the cluster has lost.
pub fn lost_name(name: &str, mark: &Mark) -> String {
    format!("{LOST}{}/{name}", hex::encode(mark.stamp.to_bytes()))
}

/// The headers of an upload. Those that `object_store` or the store can't carry are packed into one metadata value.
/// So are the tags, because some stores drop them without a word.
pub fn headers(
    of: &Attributes,
    mark: &Mark,
    checksum: Option<Checksum>,
    is_azure: bool,
) -> (object_store::Attributes, TagSet) {
    let (mut sent, mut packed) = (object_store::Attributes::new(), Vec::new());
    let mut add = |name: &str, attribute: Option<Attribute>, value: Option<&String>| match (attribute, value) {
        (Some(attribute), Some(value)) if encode_words(value) == *value => {
            drop(sent.insert(attribute, value.clone().into()))
        }
        (_, value) => packed.extend(value.map(|value| (name.to_owned(), value.clone()))),
    };
    let content_type = of.content_type.clone().unwrap_or_else(|| CONTENT_TYPE_DEFAULT.to_owned());
    add("content-type", Some(Attribute::ContentType), Some(&content_type));
    add("cache-control", Some(Attribute::CacheControl), of.cache_control.as_ref());
    add("content-disposition", Some(Attribute::ContentDisposition), of.content_disposition.as_ref());
    add("content-encoding", Some(Attribute::ContentEncoding), of.content_encoding.as_ref());
    add("content-language", Some(Attribute::ContentLanguage), of.content_language.as_ref());
    add(CHECKSUM, None, checksum.map(|it| it.text()).as_ref());
    add("expires", None, of.expires.as_ref());
    add("x-amz-website-redirect-location", None, of.website_redirect.as_ref());
    add(TAGS, None, Some(&encoded(&of.tags)).filter(|tags| !tags.is_empty()));
    for (name, value) in &of.user_metadata {
        let is_allowed = |it: char| it.is_ascii_alphanumeric() || it == '_' || (!is_azure && "-.".contains(it));
        let is_plain = name.starts_with(|it: char| it.is_ascii_alphabetic())
            && name.chars().all(is_allowed)
            && ![BACKUP_MARK, BACKUP_HEADERS].iter().any(|own| name.eq_ignore_ascii_case(own));
        let attribute = is_plain.then(|| Attribute::Metadata(name.clone().into()));
        let value = if is_plain { encode_words(value) } else { value.clone() };
        add(&format!("x-amz-meta-{name}"), attribute, Some(&value));
    }
    if !packed.is_empty() {
        sent.insert(Attribute::Metadata(BACKUP_HEADERS.into()), encoded(&packed).into());
    }
    sent.insert(Attribute::Metadata(BACKUP_MARK.into()), mark.text().into());
    let mut tags = TagSet::default();
    of.tags.iter().for_each(|(name, value)| tags.push(name, value));
    (sent, tags)
}

/// The attributes of an object with these headers. It reverses `headers`.
pub fn attributes_of(headers: &object_store::Attributes) -> Attributes {
    let header = |name| headers.get(&name).map(|value| decode_words(value)).filter(|it| !it.contains(char::is_control));
    let metadata = headers.iter().filter_map(|(name, value)| match name {
        Attribute::Metadata(name) => Some((name.to_string(), decode_words(value))),
        _ => None,
    });
    let mut attributes = Attributes {
        content_type: header(Attribute::ContentType),
        cache_control: header(Attribute::CacheControl),
        content_disposition: header(Attribute::ContentDisposition),
        content_encoding: header(Attribute::ContentEncoding),
        content_language: header(Attribute::ContentLanguage),
        user_metadata: metadata.collect(),
        ..Attributes::default()
    };
    attributes.user_metadata.sort();
    restore_backup_headers(&mut attributes);
    attributes
}

/// Removes the metadata that a backup has added, and unpacks the headers that it could not send as such.
pub fn restore_backup_headers(attributes: &mut Attributes) {
    let mut take = |name: &str| attributes.user_metadata.extract_if(.., |it| it.0 == name).next();
    let Some((_, packed)) = take(BACKUP_MARK).and_then(|_| take(BACKUP_HEADERS)) else { return };
    for (name, value) in form_urlencoded::parse(packed.as_bytes()).into_owned() {
        let header = match name.as_str() {
            "content-type" => &mut attributes.content_type,
            "cache-control" => &mut attributes.cache_control,
            "content-disposition" => &mut attributes.content_disposition,
            "content-encoding" => &mut attributes.content_encoding,
            "content-language" => &mut attributes.content_language,
            "expires" => &mut attributes.expires,
            "x-amz-website-redirect-location" => &mut attributes.website_redirect,
            TAGS => {
                attributes.tags = form_urlencoded::parse(value.as_bytes()).into_owned().collect();
                continue;
            }
            other => {
                let name = other.strip_prefix("x-amz-meta-").filter(|_| other.parse::<HeaderName>().is_ok());
                attributes.user_metadata.extend(name.map(|name| (name.to_owned(), value)));
                continue;
            }
        };
        *header = Some(value).filter(|value| HeaderValue::from_str(value).is_ok());
    }
    attributes.user_metadata.sort();
}

/// A metadata value in a form that a header can carry (RFC 2047).
pub fn encode_words(value: &str) -> String {
    match value.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic()) {
        true => value.to_owned(),
        false => format!("=?UTF-8?B?{}?=", BASE64.encode(value)),
    }
}

/// Decodes `=?UTF-8?B?…?=` and `=?UTF-8?Q?…?=` (RFC 2047). S3 returns non-ASCII metadata in these forms.
pub fn decode_words(value: &str) -> String {
    let decoded = || {
        let word = value.strip_prefix("=?")?.strip_suffix("?=")?;
        let (charset, word) = word.split_once('?')?;
        let (encoding, word) = word.split_once('?')?;
        if !charset.eq_ignore_ascii_case("utf-8") || word.contains('?') {
            return None;
        }
        match encoding {
            "B" | "b" => String::from_utf8(BASE64.decode(word).ok()?).ok(),
            "Q" | "q" => percent_decoded(&word.replace('%', "=25").replace('_', " ").replace('=', "%")),
            _ => None,
        }
    };
    decoded().unwrap_or_else(|| value.to_owned())
}

/// The sizes of the parts of an upload, in bytes. Empty for a single PUT.
pub fn part_sizes(size: u64, parts: &[PartSize]) -> Vec<u64> {
    let are_kept = match parts.split_last() {
        None => size <= KEPT_SIZE_MAX,
        Some((last, others)) => {
            // Cloudflare R2 demands equal parts, and a last one that is not larger.
            let each = parts[0].size;
            (1..=each.min(KEPT_SIZE_MAX)).contains(&last.size)
                && others.iter().all(|part| part.size == each && (PART_SIZE_MIN..=KEPT_SIZE_MAX).contains(&each))
        }
    };
    if are_kept {
        return parts.iter().map(|part| part.size).collect();
    }
    let each = PART_SIZE.max(size.div_ceil(PARTS_MAX));
    (0..size.div_ceil(each)).map(|number| each.min(size - number * each)).collect()
}

#[cfg(test)]
mod tests {
    use meridian_types::{DatacenterId, Timestamp};

    use super::*;

    #[test]
    fn every_key_has_a_name_of_its_own_below_the_prefix() {
        for key in ["a", "a/", "a b/ä%2F+#?", ".a/..b"] {
            assert_eq!(plain_path("p", &name_of(key)).unwrap().as_ref(), format!("p/{key}"));
        }
        for key in ["/", "/a", "a//", "a//b", "..", "../a", "a/./b", "a\n=&+", ".meridian/escaped/%2F", &"/".repeat(99)]
        {
            assert!(plain_path("p", &name_of(key)).unwrap().as_ref().starts_with("p/.meridian/escaped/"), "{key}");
            assert_eq!(key_of(&name_of(key)).unwrap().as_str(), key);
        }
        for key in ["a", "a//b", "a/.meridian/escaped/%2F", "a.meridian/escaped/%2F"] {
            assert_eq!(key_of(&format!("p/{}", name_of(key))).unwrap().as_str(), format!("p/{key}"));
        }
        assert_eq!((name_of("../a").as_str(), key_of(".meridian/lost/1/a")), (".meridian/escaped/%2E%2E%2Fa", None));
    }

    #[test]
    fn metadata_can_neither_forge_the_mark_nor_break_a_header() {
        let user_metadata = [(BACKUP_MARK, "x"), ("a b", "1"), ("a-b", "\n")].map(|(a, b)| (a.into(), b.into())).into();
        let attributes = Attributes { user_metadata, content_type: Some("ä".into()), ..Attributes::default() };
        let mark = Mark::new("s", Stamp::new(Timestamp::from_raw(2), DatacenterId::new(1).unwrap()), "e", &attributes);
        assert!(mark.text().starts_with("1-s-000000000000000201-"));
        let (sent, _) = headers(&attributes, &mark, None, true);
        assert_eq!((Mark::of(&sent), sent.len()), (Some(mark), 2));
        let packed = sent.get(&Attribute::Metadata(BACKUP_HEADERS.into())).unwrap().to_string();
        assert_eq!(packed, "content-type=%C3%A4&x-amz-meta-meridianbackup=x&x-amz-meta-a+b=1&x-amz-meta-a-b=%0A");
    }

    #[test]
    fn a_checksum_is_no_metadata_of_the_object() {
        let user_metadata = vec![(CHECKSUM.to_owned(), "1-00".to_owned())];
        let attributes = Attributes { user_metadata, content_type: Some("a/b".into()), ..Attributes::default() };
        let mark = Mark::new("s", Stamp::new(Timestamp::from_raw(2), DatacenterId::new(1).unwrap()), "e", &attributes);
        let checksum = Checksum { size: 9, md5: [0xab; 16] };
        let (sent, _) = headers(&attributes, &mark, Some(checksum), false);
        let packed = sent.get(&Attribute::Metadata(BACKUP_HEADERS.into())).unwrap().to_string();
        assert_eq!(packed, "md5=9-abababababababababababababababab");
        assert_eq!((Checksum::of(&sent), attributes_of(&sent)), (Some(checksum), attributes));
    }

    #[test]
    fn the_fall_back_of_a_fall_back_reverts_it() {
        let derived = |raw| Stamp::new(Timestamp::from_raw(raw), DatacenterId::new(DatacenterId::MAX).unwrap());
        let mark = Mark::new("s", derived(5), "e", &Attributes::default());
        assert_eq!([4, 5, 6, 7].map(|raw| mark.is_reverted_by(derived(raw))), [true, false, true, false]);
    }

    #[test]
    fn parts_cover_the_object_within_the_limits_of_s3() {
        for size in [KEPT_SIZE_MAX + 1, 5 << 40] {
            let sizes = part_sizes(size, &[]);
            assert!(sizes.iter().sum::<u64>() == size && sizes.len() <= 10_000 && sizes[0] >= PART_SIZE_MIN);
        }
    }
}
