//! The codes of all problems. A released code is never renamed or reused.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Defines [`Code`] from its table. A row has the meaning, the variant, its name, and any of these marks:
///
/// - `commands`: a remedy may have commands, so a test on real hosts runs them.
/// - `doctor`: only an active check of `weft doctor` finds the problem, so it is in no status and no metric.
/// - `unready`: the router cannot attach containers, so `/readyz` fails.
macro_rules! codes {
    ($($(#[doc = $meaning:literal])+ $variant:ident = $name:literal [$($mark:ident),*],)+) => {
        /// The kind of a problem. Causes come before their consequences, and lists of problems are in this order.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub enum Code {
            $($(#[doc = $meaning])+ #[serde(rename = $name)] $variant,)+
        }

        impl Code {
            /// All codes, in order.
            pub const ALL: &[Self] = &[$(Self::$variant),+];

            /// The name in JSON and in metrics.
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $name),+ }
            }

            /// What the code means, in Markdown.
            pub fn meaning(self) -> &'static str {
                match self { $(Self::$variant => concat!($($meaning),+).trim_start()),+ }
            }

            fn marks(self) -> &'static [&'static str] {
                match self { $(Self::$variant => &[$(stringify!($mark)),*]),+ }
            }
        }
    };
}

codes! {
    // The router and its configuration.

    // The state and the identity.

    // The kernel and the host.

    // The host's other firewalls.

    // Peers and sites.

    // Addresses.

    // Cluster entries and network policies.

    // Containers, Docker and Kubernetes.

    // VIPs.

    // Test packets.

    /// A problem that has no code of its own yet.
    Other = "other" [],
}

impl Code {
    /// Whether a remedy for this code may have commands.
    pub fn has_commands(self) -> bool {
        self.marks().contains(&"commands")
    }

    /// Whether only `weft doctor` finds this problem.
    pub fn needs_doctor(self) -> bool {
        self.marks().contains(&"doctor")
    }

    /// Whether a router with this problem cannot attach containers.
    pub fn makes_unready(self) -> bool {
        self.marks().contains(&"unready")
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_the_variants_in_kebab_case_and_marks_are_known() {
        for code in Code::ALL {
            assert_eq!(code.as_str().replace('-', ""), format!("{code:?}").to_lowercase());
            assert!(
                code.marks().iter().all(|mark| ["commands", "doctor", "unready"].contains(mark)),
                "{code}"
            );
        }
    }
}
