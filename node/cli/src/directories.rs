//! The directories of `meridian server`, in MinIO's notation: `/data{1...4}` stands for four of them.

use std::path::{Path, PathBuf};

use meridian_server::UsageError;
use meridian_volume::DISKS_MAX;

/// Expands each range `{FIRST...LAST}`. If a number begins with a zero, all get as many digits as the last one.
pub fn expand(patterns: &[PathBuf]) -> Result<Vec<PathBuf>, UsageError> {
    let mut directories = Vec::new();
    for pattern in patterns {
        expand_into(pattern, &mut directories)?;
    }
    Ok(directories)
}

fn expand_into(pattern: &Path, directories: &mut Vec<PathBuf>) -> Result<(), UsageError> {
    let text = pattern.to_str().unwrap_or_default();
    let refuse = |advice: &str| UsageError(format!("{text}: {advice}"));
    if text.starts_with("http://") || text.starts_with("https://") {
        return Err(refuse("a server uses directories of its own machine; add others with `meridian node add`"));
    }
    if directories.len() >= DISKS_MAX {
        return Err(UsageError(format!("a server has at most {DISKS_MAX} directories")));
    }
    let braces = text.split_once('{').and_then(|(before, rest)| Some((before, rest.split_once('}')?)));
    let Some((before, (range, after))) = braces.filter(|(_, (range, _))| range.contains("..")) else {
        if is_a_list(text) && !pattern.exists() {
            return Err(refuse(
                "this looks like a list; give each directory as an argument of its own, or a range as in \
                 /data{1...4}, without quotes. If it is the name of one directory, create that first",
            ));
        }
        directories.push(pattern.to_owned());
        return Ok(());
    };
    let wrong = || refuse("write a range with three dots and rising numbers, as in /data{1...4}");
    let (first, last) = range.split_once("...").ok_or_else(wrong)?;
    let numbers = first.parse::<u32>().map_err(|_| wrong())?..=last.parse().map_err(|_| wrong())?;
    if numbers.is_empty() {
        return Err(wrong());
    }
    let width = if [first, last].iter().any(|it| it.len() > 1 && it.starts_with('0')) { last.len() } else { 0 };
    for number in numbers {
        expand_into(Path::new(&format!("{before}{number:0width$}{after}")), directories)?;
    }
    Ok(())
}

/// Whether a path has what a shell or another program would have split or removed.
fn is_a_list(text: &str) -> bool {
    let has_separator = [" /", " ./", ",", ";", ":/"].iter().any(|separator| text.contains(separator));
    has_separator || text.starts_with(['"', '\''])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expanded(pattern: &str) -> Option<String> {
        let paths = expand(&[pattern.into()]).ok()?;
        Some(paths.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn ranges_are_expanded_and_mistakes_refused() {
        assert_eq!(expanded("/d{9...10}/m").unwrap(), "/d9/m /d10/m");
        assert_eq!(expanded("d{09...10}").unwrap(), "d09 d10");
        assert_eq!(expanded("{0...1}-{1...2}").unwrap(), "0-1 0-2 1-1 1-2");
        assert_eq!(expanded("{name}").unwrap(), "{name}");
        for wrong in ["d{1..4}", "d{4...1}", "d{a...c}", "d{1...999999999}", "http://host{1...4}/d"] {
            assert_eq!(expanded(wrong), None, "{wrong}");
        }
        for list in ["/d1 /d2", "/d1,/d2", "d1,d2", "/d1:/d2", "/d{1,2}", "\"/d{1...2}\""] {
            assert_eq!(expanded(list), None, "{list}");
        }
        assert_eq!(expanded("/my data").unwrap(), "/my data");
    }
}
