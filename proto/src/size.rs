//! Sizes in bytes as people write them, for options and the command line.

/// Parses a size such as `65536`, `512M`, `2GiB` or `1.5g`. All units are base 2.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let size = parse_size::Config::new().with_binary().parse_size(text);
    size.map_err(|_| format!("{text:?} is not a size; write it like 512M or 2GiB"))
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
            ("1MB", 1 << 20),
            ("0.7k", 717),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
        for bad in [
            "",
            "M",
            "-1",
            "1X",
            "1..2",
            "1,5G",
            "99999999999999999999",
            "18446744073709551615k",
        ] {
            assert!(parse_size(bad).is_err(), "{bad}");
        }
    }
}
