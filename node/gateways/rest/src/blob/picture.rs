//! Scaling of pictures: they are decoded, scaled and encoded on a blocking thread.
//!
//! Invariants: a picture is decoded only if its header announces at most `SOURCE_PIXELS_MAX` pixels; at most
//! `SCALED_AT_ONCE_MAX` pictures are scaled at once, each within `SCALE_BYTES_MAX`, which is computed from the header;
//! the results that wait for slow readers have at most `UNSENT_BYTES_MAX`; a picture is never enlarged.

use std::io::Cursor;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Uri;
use bytes::Bytes;
use image::codecs::jpeg::JpegEncoder;
use image::imageops::FilterType;
use image::metadata::Orientation;
use image::{DynamicImage, ImageDecoder, ImageFormat, ImageReader, Limits};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::responses::argument;

/// Maximum number of pixels in a source picture.
const SOURCE_PIXELS_MAX: u64 = 24_000_000;
/// Maximum width and height of a scaled picture, in pixels.
const SIDE_MAX: u32 = 8192;
/// Maximum width and height of a source picture, in pixels.
const SOURCE_SIDE_MAX: u32 = 65_535;
/// Maximum memory for the pixels of one request, in bytes: the decoded picture, intermediate pictures and the result.
const SCALE_BYTES_MAX: u64 = 256 << 20;
/// Maximum memory of the PNG decoder beside the pixels, in bytes. It decompresses colour profiles and keeps texts.
const PNG_CHUNKS_BYTES_MAX: u64 = 16 << 20;
/// Maximum size of all large results that have not been sent yet, in bytes.
const UNSENT_BYTES_MAX: usize = 256 << 20;
/// A result of at most this size is not counted as unsent, so that slow readers of large pictures block no thumbnails.
const SMALL_BYTES_MAX: usize = 256 << 10;
/// Maximum number of pictures that a node scales at the same time.
const SCALED_AT_ONCE_MAX: usize = 2;
/// The longest time that a request waits for its turn to scale a picture.
const TURN_WAIT: Duration = Duration::from_secs(5);
const JPEG_QUALITY: u8 = 85;

/// The size that a request specifies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Wanted {
    /// Width and height are in pixels. If one of them is 0, it is computed from the other, keeping the aspect ratio.
    width: u32,
    height: u32,
    mode: Mode,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// The whole picture is scaled to fit within the given width and height.
    Fit,
    /// The picture is scaled to cover the given width and height, and the excess is cropped.
    Fill,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum PictureError {
    #[error("{0}")]
    Argument(String),
    #[error("a picture of {pixels} pixels is too large to scale; the limit is {max}", max = SOURCE_PIXELS_MAX)]
    TooLarge { pixels: u64 },
    #[error("scaling this picture to this size needs too much memory; request a smaller size, or the original")]
    TooCostly,
    #[error("the blob is not a jpeg, png, gif or webp picture, or is damaged: {0}")]
    Unreadable(String),
    #[error("too many pictures are being scaled")]
    Busy,
}

impl Wanted {
    /// Parses the size in the query string. Returns `None` if the request is for the original picture.
    pub(super) fn of(uri: &Uri) -> Result<Option<Self>, PictureError> {
        let side = |name: &str| match argument(uri, name) {
            None => Ok(0),
            Some(text) => text
                .parse()
                .ok()
                .filter(|side| *side <= SIDE_MAX)
                .ok_or_else(|| PictureError::Argument(format!("{name} must be a number from 0 to {SIDE_MAX}"))),
        };
        let (width, height) = (side("width")?, side("height")?);
        let mode = match argument(uri, "mode").as_deref() {
            None | Some("" | "fit") => Mode::Fit,
            Some("fill") => Mode::Fill,
            Some(other) => return Err(PictureError::Argument(format!("{other:?} is not a mode: use fit or fill"))),
        };
        Ok(Some(Self { width, height, mode }).filter(|wanted| wanted.width > 0 || wanted.height > 0))
    }

    /// A suffix for the ETag, so that each size of a picture has its own ETag.
    pub(super) fn suffix(self) -> String {
        let mode = if self.mode == Mode::Fill { "fill" } else { "fit" };
        format!("-{}x{}-{mode}", self.width, self.height)
    }

    /// The width and height after scaling a picture of the given size; `None` to leave it unchanged.
    fn sizes(self, (width, height): (u32, u32)) -> Option<(u32, u32)> {
        let is_smaller = (self.width > 0 && self.width < width) || (self.height > 0 && self.height < height);
        if !is_smaller {
            return None;
        }
        let scaled = |side: u32, to: u32, of: u32| (u64::from(side) * u64::from(to) / u64::from(of)).max(1) as u32;
        Some(match (self.width, self.height, self.mode) {
            (to, 0, _) => (to, scaled(height, to, width)),
            (0, to, _) => (scaled(width, to, height), to),
            (w, h, Mode::Fill) => (w.min(width), h.min(height)),
            // The tighter limit determines the scale.
            (w, h, Mode::Fit) if u64::from(w) * u64::from(height) <= u64::from(h) * u64::from(width) => {
                (w, scaled(height, w, width))
            }
            (_, h, Mode::Fit) => (scaled(width, h, height), h),
        })
    }
}

/// Limits how many pictures are scaled at the same time, and the memory of the results.
#[derive(Clone)]
pub(super) struct Pictures {
    turns: Arc<Semaphore>,
    /// One permit for each byte.
    unsent: Arc<Semaphore>,
}

/// A result that counts as unsent until it is dropped.
struct Unsent {
    bytes: Bytes,
    _counted: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Default for Pictures {
    fn default() -> Self {
        Self { turns: Arc::new(Semaphore::new(SCALED_AT_ONCE_MAX)), unsent: Arc::new(Semaphore::new(UNSENT_BYTES_MAX)) }
    }
}

impl Pictures {
    /// Returns the scaled picture and its media type. `source` is polled only when this request may start scaling.
    pub(super) async fn scale<E: From<PictureError>>(
        &self,
        wanted: Wanted,
        source: impl Future<Output = Result<Bytes, E>>,
    ) -> Result<(Bytes, &'static str), E> {
        let turn = tokio::time::timeout(TURN_WAIT, Arc::clone(&self.turns).acquire_owned()).await;
        let turn = turn.map_err(|_| PictureError::Busy)?.map_err(|_| PictureError::Busy)?;
        let bytes = source.await?;
        let scaled = meridian_env::spawn_blocking(move || {
            let _turn = turn;
            meridian_workers::contain_blocking_panics(|| scale(&bytes, wanted))
                .map(|(scaled, media_type)| (scaled.unwrap_or(bytes), media_type))
        });
        let (bytes, media_type) = scaled.await.map_err(|error| PictureError::Unreadable(error.to_string()))??;
        Ok((self.counted(bytes)?, media_type))
    }

    fn counted(&self, bytes: Bytes) -> Result<Bytes, PictureError> {
        if bytes.len() <= SMALL_BYTES_MAX {
            return Ok(bytes);
        }
        let size = u32::try_from(bytes.len()).map_err(|_| PictureError::TooCostly)?;
        let permit = Arc::clone(&self.unsent).try_acquire_many_owned(size).map_err(|_| PictureError::Busy)?;
        Ok(Bytes::from_owner(Unsent { bytes, _counted: permit }))
    }
}

/// How the pixels of a result are computed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Filter {
    /// The sharper filter. It needs an intermediate picture of 16 bytes per pixel.
    Lanczos,
    /// The average of the covered pixels. It needs no intermediate picture.
    Average,
}

impl Filter {
    /// The best filter that scales `from` to `to` within `SCALE_BYTES_MAX`, if there is one.
    fn within_limit(from: (u32, u32), to: (u32, u32), pixel_bytes: u64) -> Option<Self> {
        let pixels = |(width, height): (u32, u32)| u64::from(width) * u64::from(height);
        // The source is dropped before the result is cropped, turned and encoded, so two pictures exist at a time.
        let both = (pixels(from) + pixels(to)) * pixel_bytes;
        if both + pixels((from.0, to.1)) * 16 <= SCALE_BYTES_MAX {
            return Some(Self::Lanczos);
        }
        (both <= SCALE_BYTES_MAX).then_some(Self::Average)
    }
}

/// The smallest size with the aspect ratio of `from` that covers `to`.
fn covering(from: (u32, u32), to: (u32, u32)) -> (u32, u32) {
    let scaled = |side: u32, to: u32, of: u32| (u64::from(side) * u64::from(to)).div_ceil(u64::from(of).max(1)) as u32;
    let height = scaled(from.1, to.0, from.0);
    if height >= to.1 { (to.0, height) } else { (scaled(from.0, to.1, from.1), to.1) }
}

/// The widths and heights of the lossy frames in a WebP file. The decoder allocates a frame before it compares its size
/// with that of the picture. Every offset is tried, so that the result does not depend on how chunks are nested.
///
/// Source: RFC 9649, section 2.5, and RFC 6386, section 9.1.
fn lossy_frames(bytes: &[u8]) -> impl Iterator<Item = (u32, u32)> {
    let side = |bytes: &[u8]| u32::from(u16::from_le_bytes([bytes[0], bytes[1]]) & 0x3fff);
    let frames = bytes.windows(18).filter(|chunk| chunk.starts_with(b"VP8 ") && chunk[11..14] == [0x9d, 0x01, 0x2a]);
    frames.map(move |chunk| (side(&chunk[14..]), side(&chunk[16..])))
}

/// Returns the scaled picture and its media type. The picture is `None` if it needs no scaling.
fn scale(bytes: &[u8], wanted: Wanted) -> Result<(Option<Bytes>, &'static str), PictureError> {
    let unreadable = |error: &dyn std::fmt::Display| PictureError::Unreadable(error.to_string());
    let mut reader = ImageReader::new(Cursor::new(bytes)).with_guessed_format().map_err(|error| unreadable(&error))?;
    let format = reader.format().ok_or_else(|| PictureError::Unreadable("unknown format".to_owned()))?;
    let mut limits = Limits::default();
    limits.max_alloc = Some(if format == ImageFormat::Png { PNG_CHUNKS_BYTES_MAX } else { SCALE_BYTES_MAX });
    reader.limits(limits);
    let mut decoder = reader.into_decoder().map_err(|error| unreadable(&error))?;
    let (width, height) = decoder.dimensions();
    let pixels = u64::from(width) * u64::from(height);
    if pixels > SOURCE_PIXELS_MAX {
        return Err(PictureError::TooLarge { pixels });
    }
    if format == ImageFormat::WebP && lossy_frames(bytes).any(|frame| frame.0 > width || frame.1 > height) {
        return Err(PictureError::Unreadable("a frame is larger than the picture".to_owned()));
    }
    let orientation = decoder.orientation().map_err(|error| unreadable(&error))?;
    // The picture is scaled as it is stored, and turned afterwards, when it is smaller.
    let is_turned = matches!(
        orientation,
        Orientation::Rotate90 | Orientation::Rotate270 | Orientation::Rotate90FlipH | Orientation::Rotate270FlipH
    );
    let turned = |(width, height): (u32, u32)| if is_turned { (height, width) } else { (width, height) };
    let from = (width, height);
    let Some(to) = wanted.sizes(turned(from)).map(turned) else { return Ok((None, format.to_mime_type())) };
    let scaled = if wanted.mode == Mode::Fill { covering(from, to) } else { to };
    let filter = Filter::within_limit(from, scaled, decoder.color_type().bytes_per_pixel().into());
    let filter = filter.filter(|_| width.max(height) <= SOURCE_SIDE_MAX).ok_or(PictureError::TooCostly)?;
    let mut made = DynamicImage::from_decoder(decoder).map_err(|error| unreadable(&error))?;
    made = match filter {
        Filter::Lanczos => made.resize_exact(scaled.0, scaled.1, FilterType::Lanczos3),
        Filter::Average => made.thumbnail_exact(scaled.0, scaled.1),
    };
    if scaled != to {
        made = made.crop_imm((scaled.0 - to.0) / 2, (scaled.1 - to.1) / 2, to.0, to.1);
    }
    made.apply_orientation(orientation);
    let mut encoded = Cursor::new(Vec::new());
    match format {
        ImageFormat::Jpeg => made.write_with_encoder(JpegEncoder::new_with_quality(&mut encoded, JPEG_QUALITY)),
        format => made.write_to(&mut encoded, format),
    }
    .map_err(|error| unreadable(&error))?;
    Ok((Some(encoded.into_inner().into()), format.to_mime_type()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wanted(query: &str) -> Option<Wanted> {
        Wanted::of(&format!("/3,01637037d6?{query}").parse().unwrap()).unwrap()
    }

    fn picture(width: u32, height: u32, format: ImageFormat) -> Vec<u8> {
        let picture = DynamicImage::ImageRgb8(image::RgbImage::from_fn(width, height, |x, y| {
            image::Rgb([(x % 256) as u8, (y % 256) as u8, 7])
        }));
        let picture = if format == ImageFormat::Gif { picture.to_rgba8().into() } else { picture };
        let mut bytes = Cursor::new(Vec::new());
        picture.write_to(&mut bytes, format).unwrap();
        bytes.into_inner()
    }

    #[test]
    fn resizing_keeps_the_aspect_ratio_and_never_enlarges() {
        let sizes = |query: &str| wanted(query).unwrap().sizes((400, 200));
        assert_eq!((sizes("width=100"), sizes("height=50")), (Some((100, 50)), Some((100, 50))));
        assert_eq!(sizes("width=100&height=100"), Some((100, 50)));
        assert_eq!(sizes("width=300&height=50&mode=fit"), Some((100, 50)));
        assert_eq!(sizes("width=100&height=100&mode=fill"), Some((100, 100)));
        assert_eq!(sizes("width=500&height=100&mode=fill"), Some((400, 100)));
        assert_eq!((sizes("width=400"), sizes("width=4000")), (None, None));
        assert_eq!((wanted(""), wanted("mode=fill")), (None, None));
        for query in ["width=x", "height=-1", "width=8193", "width=1&mode=cut"] {
            assert!(Wanted::of(&format!("/3,01637037d6?{query}").parse().unwrap()).is_err(), "{query}");
        }
    }

    #[test]
    fn resized_images_keep_their_format() {
        for format in [ImageFormat::Jpeg, ImageFormat::Png, ImageFormat::Gif, ImageFormat::WebP] {
            let (scaled, media_type) = scale(&picture(64, 32, format), wanted("width=16").unwrap()).unwrap();
            let scaled = scaled.unwrap();
            assert_eq!((image::guess_format(&scaled).unwrap(), media_type), (format, format.to_mime_type()));
            let found = image::load_from_memory(&scaled).unwrap();
            assert_eq!((found.width(), found.height()), (16, 8), "{format:?}");
            let (kept, _) = scale(&picture(8, 8, format), wanted("width=16").unwrap()).unwrap();
            assert!(kept.is_none());
        }
    }

    #[test]
    fn the_filter_is_chosen_so_that_the_memory_suffices() {
        let filter = |to, pixel_bytes| Filter::within_limit((6000, 4000), to, pixel_bytes);
        assert_eq!((filter((600, 400), 3), filter((600, 400), 8)), (Some(Filter::Lanczos), Some(Filter::Lanczos)));
        assert_eq!((filter((5999, 3999), 4), filter((5999, 3999), 8)), (Some(Filter::Average), None));
    }

    #[test]
    fn a_filled_size_is_covered_and_then_cropped() {
        assert_eq!((covering((400, 200), (100, 100)), covering((200, 400), (100, 100))), ((200, 100), (100, 200)));
        let (scaled, _) =
            scale(&picture(64, 33, ImageFormat::Png), wanted("width=9&height=9&mode=fill").unwrap()).unwrap();
        let found = image::load_from_memory(&scaled.unwrap()).unwrap();
        assert_eq!((found.width(), found.height()), (9, 9));
    }

    #[test]
    fn results_count_until_they_are_sent() {
        let (pictures, half) = (Pictures::default(), Bytes::from(vec![0; UNSENT_BYTES_MAX / 2]));
        let unsent = [pictures.counted(half.clone()).unwrap(), pictures.counted(half.clone()).unwrap()];
        assert!(matches!(pictures.counted(half.clone()), Err(PictureError::Busy)));
        assert!(pictures.counted(half.slice(..SMALL_BYTES_MAX)).is_ok());
        drop(unsent);
        assert!(pictures.counted(half).is_ok());
    }

    #[test]
    fn invalid_and_too_large_images_are_rejected() {
        let want = wanted("width=16").unwrap();
        assert!(matches!(scale(b"not a picture at all", want), Err(PictureError::Unreadable(_))));
        let png = picture(64, 64, ImageFormat::Png);
        assert!(matches!(scale(&png[..png.len() / 2], want), Err(PictureError::Unreadable(_))));
        // The header announces more pixels than the limit: the picture is refused before anything is allocated.
        let mut bomb = png;
        bomb[16..20].copy_from_slice(&60_000u32.to_be_bytes());
        bomb[20..24].copy_from_slice(&60_000u32.to_be_bytes());
        assert!(scale(&bomb, want).is_err());
        let wide = picture(6001, 4000, ImageFormat::Png);
        assert!(matches!(scale(&wide, want), Err(PictureError::TooLarge { pixels: 24_004_000 })));
    }

    #[test]
    fn a_frame_that_is_larger_than_its_picture_is_not_decoded() {
        let chunk = |name: &[u8], data: &[u8]| [name, &(data.len() as u32).to_le_bytes(), data].concat();
        let frame = chunk(b"VP8 ", &[0x10, 0, 0, 0x9d, 0x01, 0x2a, 0xff, 0x3f, 0xff, 0x3f]);
        let canvas = chunk(b"VP8X", &[0, 0, 0, 0, 63, 0, 0, 63, 0, 0]);
        let file = chunk(b"RIFF", &[b"WEBP".to_vec(), canvas, frame].concat());
        let error = scale(&file, wanted("width=8").unwrap()).unwrap_err();
        assert!(error.to_string().ends_with("a frame is larger than the picture"), "{error}");
    }
}
