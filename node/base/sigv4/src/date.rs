//! The time format of SigV4, such as `20150830T123600Z`. It has a resolution of one second and is always UTC.

use std::fmt;

use jiff::civil::DateTime;
use jiff::tz::TimeZone;

const FORMAT: &str = "%Y%m%dT%H%M%SZ";
const LENGTH: usize = 16;
const DAY_LENGTH: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the time of a signature has the form 20150830T123600Z")]
pub struct DateError;

/// A time of signing: its text and its value.
#[derive(Clone, PartialEq, Eq)]
pub struct AmzDate {
    text: String,
    unix_ms: i64,
}

impl AmzDate {
    /// The time `unix_ms`, rounded down to a second.
    ///
    /// # Errors
    /// `DateError` for times past the year 9999.
    pub fn from_unix_ms(unix_ms: u64) -> Result<Self, DateError> {
        let second_ms = i64::try_from(unix_ms - unix_ms % 1000).map_err(|_| DateError)?;
        let timestamp = jiff::Timestamp::from_millisecond(second_ms).map_err(|_| DateError)?;
        Ok(Self { text: timestamp.strftime(FORMAT).to_string(), unix_ms: second_ms })
    }

    /// # Errors
    /// `DateError` for any other format, and for days that do not exist.
    pub fn parse(text: &str) -> Result<Self, DateError> {
        let bytes = text.as_bytes();
        let digits = |range: std::ops::Range<usize>| bytes[range].iter().all(u8::is_ascii_digit);
        if bytes.len() != LENGTH || !digits(0..8) || bytes[8] != b'T' || !digits(9..15) || bytes[15] != b'Z' {
            return Err(DateError);
        }
        // Parsed by hand, because each request has one or two dates and the general parser costs a microsecond.
        let two = |at: usize| ((bytes[at] - b'0') * 10 + (bytes[at + 1] - b'0')) as i8;
        let year = i16::from(two(0)) * 100 + i16::from(two(2));
        // A leap second is mapped to second 59, because `DateTime` does not accept 60.
        let second = if two(13) == 60 { 59 } else { two(13) };
        let civil = DateTime::new(year, two(4), two(6), two(9), two(11), second, 0).map_err(|_| DateError)?;
        let timestamp = TimeZone::UTC.to_timestamp(civil).map_err(|_| DateError)?;
        Ok(Self { text: text.to_owned(), unix_ms: timestamp.as_millisecond() })
    }

    /// Parses the format of HTTP's `Date` header, in which some libraries write the zone as `+0000` instead of `GMT`.
    ///
    /// # Errors
    /// `DateError` for any other format.
    pub fn parse_http(text: &str) -> Result<Self, DateError> {
        let timestamp = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(text).map_err(|_| DateError)?;
        Self::from_unix_ms(u64::try_from(timestamp.as_millisecond()).map_err(|_| DateError)?)
    }

    /// `20150830T123600Z`.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// `20150830`, as in the credential scope.
    pub fn day(&self) -> &str {
        &self.text[..DAY_LENGTH]
    }

    /// Milliseconds since 1970. The value is negative for earlier times.
    pub fn unix_ms(&self) -> i64 {
        self.unix_ms
    }

    /// Milliseconds between this time and `unix_ms`, in either direction.
    pub fn distance_ms(&self, unix_ms: u64) -> u64 {
        i128::from(self.unix_ms).abs_diff(i128::from(unix_ms)).try_into().unwrap_or(u64::MAX)
    }
}

impl fmt::Debug for AmzDate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn date_text_and_value_match() {
        let date = AmzDate::from_unix_ms(1_440_938_160_999).unwrap();
        assert_eq!((date.as_str(), date.day()), ("20150830T123600Z", "20150830"));
        assert_eq!(AmzDate::parse("20150830T123600Z").unwrap(), date);
        assert_eq!(date.distance_ms(1_440_938_161_000), 1000);
        assert_eq!(date.distance_ms(1_440_938_159_000), 1000);
    }

    #[test]
    fn http_dates_are_parsed_with_any_spelling_of_utc() {
        for zone in ["GMT", "+0000", "-0000"] {
            let date = AmzDate::parse_http(&format!("Sun, 30 Aug 2015 12:36:00 {zone}")).unwrap();
            assert_eq!(date.as_str(), "20150830T123600Z", "{zone}");
        }
        for text in ["", "yesterday", "20150830T123600Z", "2015-08-30", "Sun, 30 Aug 1915 12:36:00 GMT"] {
            assert!(AmzDate::parse_http(text).is_err(), "{text:?} parsed");
        }
    }

    #[test]
    fn other_date_formats_are_rejected() {
        for text in [
            "",
            "20150830",
            "20150830T123600",
            "20150830T123600z",
            "20151330T123600Z",
            "2015083OT123600Z",
            "+0150830T123600Z",
        ] {
            assert!(AmzDate::parse(text).is_err(), "{text:?} parsed");
        }
        assert!(AmzDate::from_unix_ms(u64::MAX).is_err());
    }
}
