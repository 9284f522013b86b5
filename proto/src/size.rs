//! Sizes in bytes as people write them, for options and the command line.

/// Parses a size such as `65536`, `512M`, `2GiB` or `1.5g`. All units are base 2.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let wrong = || format!("{text:?} is not a size; write it like 512M or 2GiB");
    let split = text
        .find(|c: char| !c.is_ascii_digit() && c != '.')
        .unwrap_or(text.len());
    let (number, unit) = text.split_at(split);
    let shift = match unit.trim().to_ascii_lowercase().as_str() {
        "" | "b" => 0,
        "k" | "kb" | "ki" | "kib" => 10,
        "m" | "mb" | "mi" | "mib" => 20,
        "g" | "gb" | "gi" | "gib" => 30,
        "t" | "tb" | "ti" | "tib" => 40,
        _ => return Err(wrong()),
    };
    if let Ok(whole) = number.parse::<u64>() {
        return whole.checked_mul(1 << shift).ok_or_else(wrong);
    }
    let value: f64 = number.parse().map_err(|_| wrong())?;
    let bytes = value * (1u64 << shift) as f64;
    if !bytes.is_finite() || bytes >= u64::MAX as f64 {
        return Err(wrong());
    }
    Ok(bytes as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_is_parsed_in_base_2() {
        for (text, bytes) in [
            ("0", 0),
            ("65536", 65536),
            ("512M", 512 << 20),
            ("2GiB", 2 << 30),
            ("2Gi", 2 << 30),
            ("1.5g", 3 << 29),
            ("1 k", 1024),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
        for bad in [
            "",
            "M",
            "-1",
            "1X",
            "1..2",
            "99999999999999999999",
            "18446744073709551615k",
        ] {
            assert!(parse_size(bad).is_err(), "{bad}");
        }
    }
}
