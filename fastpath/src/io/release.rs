//! Reads the version of the running kernel, which determines the available features.

/// The major and minor version of a kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release {
    /// The major version.
    pub major: u32,
    /// The minor version.
    pub minor: u32,
}

impl Release {
    /// Parses the start of a release string such as `6.1.0-18-amd64`.
    pub fn parse(text: &str) -> Option<Self> {
        let mut numbers = text
            .trim()
            .split(|c: char| !c.is_ascii_digit())
            .map(str::parse);
        Some(Self {
            major: numbers.next()?.ok()?,
            minor: numbers.next()?.ok()?,
        })
    }

    /// Whether the kernel can tag an IP address with the program that added it (`IFA_PROTO`, Linux
    /// 5.18). On older kernels, Weft assumes that it added every address on its bridge.
    pub fn marks_addresses(self) -> bool {
        self.is_at_least(5, 18)
    }

    /// Whether an nftables table can belong to a netlink socket (`NFT_TABLE_F_OWNER`, Linux 5.12).
    pub fn has_table_owners(self) -> bool {
        self.is_at_least(5, 12)
    }

    /// Whether such a table can outlive its socket (`NFT_TABLE_F_PERSIST`, Linux 6.9).
    pub fn has_persistent_tables(self) -> bool {
        self.is_at_least(6, 9)
    }

    fn is_at_least(self, major: u32, minor: u32) -> bool {
        self >= Self { major, minor }
    }
}

/// The version of the running kernel.
pub(crate) fn release() -> Option<Release> {
    Release::parse(&std::fs::read_to_string("/proc/sys/kernel/osrelease").ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_strings_of_distributions_are_read() {
        let release = |major, minor| Some(Release { major, minor });
        assert_eq!(Release::parse("6.1.0-18-amd64\n"), release(6, 1));
        assert_eq!(
            Release::parse("5.15.153.1-microsoft-standard-WSL2"),
            release(5, 15)
        );
        assert_eq!(Release::parse("unknown"), None);
        assert!(
            !Release {
                major: 5,
                minor: 17
            }
            .marks_addresses()
        );
        assert!(
            Release {
                major: 5,
                minor: 18
            }
            .marks_addresses()
        );
        assert!(Release { major: 6, minor: 0 }.marks_addresses());
    }
}
