//! Reads from a certificate when it is valid, and decides when its end is announced. No I/O.

use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use meridian_types::short_duration;

const DAY_MS: u64 = 24 * 3600 * 1000;
/// The end of a certificate is announced at most this early.
const NOTICE_MS_MAX: u64 = 30 * DAY_MS;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lifetime {
    begins_unix_ms: u64,
    pub ends_unix_ms: u64,
}

impl Lifetime {
    /// `None` if the bytes are no certificate in DER form.
    pub fn of(certificate: &[u8]) -> Option<Self> {
        // Enter `Certificate` and then `TBSCertificate`, to reach the fields (RFC 5280, section 4.1).
        let mut fields = Der(certificate).enter()?.enter()?;
        let (tag, _) = fields.next()?;
        // Skip to the validity field. It follows the optional version (tag [0]), the serial number, the algorithm and
        // the issuer.
        let before_validity = if tag == 0xa0 { 3 } else { 2 };
        (0..before_validity).try_for_each(|_| fields.next().map(drop))?;
        let mut validity = fields.enter()?;
        Some(Self { begins_unix_ms: validity.unix_ms()?, ends_unix_ms: validity.unix_ms()? })
    }

    /// Why clients refuse the certificate now or soon, in words that follow its name.
    pub fn problem(self, now_unix_ms: u64) -> Option<String> {
        let life_ms = self.ends_unix_ms.saturating_sub(self.begins_unix_ms);
        // Clients of ACME renew a certificate when a third of its life is left, and that must raise no check.
        let notice_ms = if life_ms > NOTICE_MS_MAX { NOTICE_MS_MAX.min(life_ms / 4) } else { NOTICE_MS_MAX };
        match self.ends_unix_ms.checked_sub(now_unix_ms) {
            None => Some("HAS EXPIRED, so clients refuse it".to_owned()),
            Some(_) if now_unix_ms < self.begins_unix_ms => Some("is not valid yet, so clients refuse it".to_owned()),
            Some(left_ms) if left_ms >= notice_ms => None,
            Some(left_ms) if left_ms >= 2 * DAY_MS => Some(format!("expires in {} days", left_ms / DAY_MS)),
            Some(left_ms) => Some(format!("expires in {}", short_duration(left_ms))),
        }
    }
}

/// A sequence of DER values: tag, length, content.
struct Der<'a>(&'a [u8]);

impl<'a> Der<'a> {
    fn next(&mut self) -> Option<(u8, &'a [u8])> {
        let (tag, rest) = self.0.split_first()?;
        let (first, rest) = rest.split_first()?;
        let (length, rest) = match first {
            0..0x80 => (usize::from(*first), rest),
            _ => {
                let (bytes, rest) = rest.split_at_checked(usize::from(first & 0x7f).min(4))?;
                (bytes.iter().fold(0, |length, byte| length << 8 | usize::from(*byte)), rest)
            }
        };
        let (content, rest) = rest.split_at_checked(length)?;
        self.0 = rest;
        Some((*tag, content))
    }

    fn enter(&mut self) -> Option<Der<'a>> {
        self.next().map(|(_, content)| Der(content))
    }

    /// Reads a time. One before 1970 counts as 0.
    fn unix_ms(&mut self) -> Option<u64> {
        let (tag, text) = self.next()?;
        let text = std::str::from_utf8(text).ok()?;
        // UTCTime has two digits for the years 1950 to 2049, GeneralizedTime has four.
        let text = match (tag, text.get(..2)?) {
            (0x17, year) if year >= "50" => format!("19{text}"),
            (0x17, _) => format!("20{text}"),
            _ => text.to_owned(),
        };
        let time = DateTime::strptime("%Y%m%d%H%M%SZ", text).ok()?.to_zoned(TimeZone::UTC).ok()?;
        Some(u64::try_from(time.timestamp().as_millisecond()).unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_is_announced_in_the_last_quarter_and_at_most_a_month_early() {
        let problem = |life_days: u64, left_days: u64| {
            let lifetime = Lifetime { begins_unix_ms: DAY_MS, ends_unix_ms: (1 + life_days) * DAY_MS };
            lifetime.problem(lifetime.ends_unix_ms - left_days * DAY_MS)
        };
        assert_eq!([problem(90, 29), problem(3650, 30)], [None, None]);
        assert!([problem(90, 22), problem(3650, 29), problem(20, 20)].iter().all(Option::is_some));
        assert!(problem(90, 91).unwrap().contains("not valid yet"));
        assert!(Lifetime { begins_unix_ms: 0, ends_unix_ms: 1 }.problem(2).unwrap().contains("EXPIRED"));
    }
}
