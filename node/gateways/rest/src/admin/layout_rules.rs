//! The text form of a class's layouts, `CODE[,after=AGE][,scope=SCOPE][,disk-type=TAG]` or `remote=NAME[,after=AGE]`,
//! and what each one means for an operator.

use meridian_topology::{Survival, default_ratio, ratio_across};
use meridian_types::{LayoutRule, Ratio, Scope};

const UNITS: [(&str, u64); 4] = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000)];
const SCOPES: [(&str, Scope); 3] = [("owner", Scope::Owner), ("each", Scope::Each), ("across", Scope::Across)];
/// The greatest age: 100 years.
const AFTER_MS_MAX: u64 = 36_525 * UNITS[0].1;

/// The rules in the order of their ages. The single text `none` means that there are none.
pub(super) fn parse_all(texts: &[String]) -> Result<Vec<LayoutRule>, String> {
    let texts = if texts == ["none"] { &[] } else { texts };
    let mut rules = texts.iter().map(|text| parse(text)).collect::<Result<Vec<_>, _>>()?;
    rules.sort_by_key(|rule| rule.after_ms);
    Ok(rules)
}

fn parse(text: &str) -> Result<LayoutRule, String> {
    let (mut parts, mut seen) = (text.split(','), Vec::new());
    let first = parts.next();
    let remote = first.and_then(|first| first.strip_prefix("remote=")).map(str::to_owned);
    let ratio = first.filter(|code| *code != "auto" && remote.is_none()).map(str::parse).transpose();
    let mut rule = LayoutRule {
        ratio: ratio.map_err(|error| format!("{error}; or use `auto` or `remote=NAME`"))?,
        remote,
        ..LayoutRule::default()
    };
    for part in parts {
        let wrong = || format!("{part:?} is not after=AGE such as 7d, scope=owner|each|across, or disk-type=TAG");
        let (name, value) = part.split_once('=').filter(|(name, _)| !seen.contains(name)).ok_or_else(wrong)?;
        seen.push(name);
        let age = |(unit, ms): (&str, u64)| value.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(ms);
        match name {
            "after" => {
                rule.after_ms = UNITS.into_iter().find_map(age).filter(|ms| *ms <= AFTER_MS_MAX).ok_or_else(wrong)?
            }
            _ if rule.remote.is_some() => return Err(format!("a remote replaces all copies, so it takes no {name}")),
            "scope" => rule.scope = SCOPES.iter().find(|(known, _)| *known == value).ok_or_else(wrong)?.1,
            "disk-type" if !value.is_empty() => rule.disk_type = Some(value.to_owned()),
            _ => return Err(wrong()),
        }
    }
    Ok(rule)
}

fn age(after_ms: u64) -> String {
    let (unit, ms) = UNITS.into_iter().find(|(_, ms)| after_ms.is_multiple_of(*ms)).unwrap_or(UNITS[3]);
    format!("{}{unit}", after_ms / ms)
}

/// The text that `parse_all` takes.
pub(super) fn text(rule: &LayoutRule) -> String {
    let scope = SCOPES.iter().find(|(_, scope)| *scope == rule.scope && *scope != Scope::Owner);
    let parts = [
        rule.remote.as_ref().map(|name| format!("remote={name}")),
        rule.remote.is_none().then(|| rule.ratio.map_or_else(|| "auto".to_owned(), |ratio| ratio.to_string())),
        (rule.after_ms > 0).then(|| format!("after={}", age(rule.after_ms))),
        scope.map(|(name, _)| format!("scope={name}")),
        rule.disk_type.as_ref().map(|tag| format!("disk-type={tag}")),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(",")
}

/// The default ratio depends on the number of `datacenters` of the class, and on the `disks` of each node here.
pub(super) fn ratio(rule: &LayoutRule, datacenters: usize, disks: &[usize]) -> Option<Ratio> {
    rule.ratio.or_else(|| match rule.scope {
        _ if rule.remote.is_some() => None,
        Scope::Across => ratio_across(datacenters, disks.len()),
        _ => default_ratio(disks, datacenters > 1),
    })
}

/// What a rule costs and survives, if the class is stored in `datacenters`, whose nodes have as many `disks` as those
/// of this one.
pub(super) fn effect(rule: &LayoutRule, datacenters: usize, disks: &[usize]) -> String {
    let when =
        if rule.after_ms > 0 { format!("After {}", age(rule.after_ms)) } else { "Once a volume is sealed".to_owned() };
    if let Some(name) = &rule.remote {
        return format!(
            "{when}: one encrypted copy in the remote {name}, and none in any datacenter. Reading a chunk is one \
             request. While {name} is unreachable, these objects return 503. If it loses them, they are lost."
        );
    }
    let Some(ratio) = ratio(rule, datacenters, disks) else {
        return format!("{when}: no erasure code yet, because there are too few nodes or disks.");
    };
    let (overhead, parity, mirrors) = (ratio.overhead(), ratio.parity(), datacenters.saturating_sub(1) as f64);
    if rule.scope == Scope::Across {
        let each = ratio.segments().div_ceil(datacenters.max(1));
        let more = Survival::of(each, parity.saturating_sub(each), disks).filter(|more| more.disks > 0);
        let more = more.map_or_else(String::new, |more| format!(", and then of {more}"));
        return format!(
            "{when}: {ratio} across {datacenters} datacenters, {overhead:.2} bytes of disk for each byte. It survives \
             the loss of one datacenter{more}. Most reads cross to another datacenter. A datacenter that is cut off \
             from all others returns 503 for the objects whose segments it does not hold, which are most of them."
        );
    }
    let total = if rule.scope == Scope::Each { overhead * (1.0 + mirrors) } else { overhead + mirrors };
    let survives = match Survival::of(ratio.segments(), parity, disks) {
        Some(survival) => format!("There it survives the loss of {survival}."),
        None => format!("It waits for more disks: this datacenter has {}.", disks.iter().sum::<usize>()),
    };
    let place = if rule.scope == Scope::Each { "each datacenter" } else { "the datacenter that has written it" };
    format!(
        "{when}: {ratio} inside {place}, {total:.2} bytes of disk for each byte in all. {survives} A datacenter \
         that is cut off reads as much as before."
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_survive_a_round_trip_and_wrong_ones_are_refused() {
        let texts =
            ["auto", "4+2,after=90m,scope=each", "5+4,after=30d,scope=across,disk-type=hdd", "remote=r,after=90d"]
                .map(String::from);
        let rules = parse_all(&[2, 3, 0, 1].map(|at| texts[at].clone())).unwrap();
        assert_eq!(rules.iter().map(text).collect::<Vec<_>>(), texts);
        assert_eq!(parse_all(&["none".to_owned()]), Ok(Vec::new()));
        let wrong = [
            "",
            "4",
            "remote=r,scope=each",
            "4+2,",
            "4+2,after=7",
            "auto,scope=all",
            "auto,after=1d,after=2d",
            "auto,after=99999999d",
        ];
        wrong.into_iter().for_each(|text| assert!(parse(text).is_err(), "{text}"));
    }

    #[test]
    fn a_code_across_datacenters_names_its_price() {
        let said = effect(&parse("auto,scope=across").unwrap(), 3, &[1, 1, 1]);
        for part in ["5+4 across 3", "1.80 bytes", "one datacenter, and then of 1 node", "503"] {
            assert!(said.contains(part), "{said}");
        }
        assert!(effect(&parse("auto").unwrap(), 3, &[1; 6]).contains("3.50 bytes"));
    }
}
