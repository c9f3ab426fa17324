//! The CNI configuration list for container runtimes.
//!
//! To detect user edits, the installer regenerates the file from its two settings (the socket and
//! the bandwidth plugin) and compares the result. If a later release changes the generated content,
//! it must still recognise the old content.

use std::path::Path;

use serde_json::{Value, json};

/// The name of the configuration file. Runtimes use the alphabetically first file in the directory.
pub(super) const FILE: &str = "10-weft.conflist";

/// The router socket that the plugin uses by default.
const SOCKET: &str = "/run/weft/weft.sock";

/// The settings in a configuration list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Conflist {
    socket: String,
    bandwidth: bool,
}

impl Conflist {
    /// Creates the configuration list for the router on `socket`. If `bandwidth` is set, the CNI
    /// `bandwidth` plugin is chained after `weft-net`.
    pub(super) fn new(socket: &Path, bandwidth: bool) -> Self {
        Self {
            socket: socket.display().to_string(),
            bandwidth,
        }
    }

    /// Returns the file's content.
    ///
    /// CNI 1.1.0 is offered only if `weft-net` is the only plugin. Runtimes call all plugins with
    /// the highest offered version, and the `bandwidth` plugin in Debian 12 and 13 rejects 1.1.0,
    /// so the network would never become ready.
    pub(super) fn text(&self) -> String {
        let mut net = json!({
            "type": "weft-net",
            "capabilities": { "ips": true, "mac": true, "portMappings": true },
            "ipam": { "type": "weft-ipam" },
        });
        if self.socket != SOCKET {
            net["socket"] = Value::from(self.socket.clone());
        }
        let mut plugins = vec![net];
        if self.bandwidth {
            plugins.push(json!({ "type": "bandwidth", "capabilities": { "bandwidth": true } }));
        }
        let mut list = json!({ "cniVersion": "1.0.0", "name": "weft", "plugins": plugins });
        if !self.bandwidth {
            // Older runtimes ignore `cniVersions` and use `cniVersion` (1.0.0).
            list["cniVersions"] = json!(["1.0.0", "1.1.0"]);
        }
        format!("{list:#}\n")
    }

    /// Whether `text` is an unmodified output of [`Self::text`].
    pub(super) fn is_ours(text: &str) -> bool {
        let read: Value = serde_json::from_str(text).unwrap_or_default();
        let socket = read["plugins"][0]["socket"].as_str().unwrap_or(SOCKET);
        [false, true]
            .into_iter()
            .any(|bandwidth| Self::new(Path::new(socket), bandwidth).text() == text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_change_to_the_text_is_noticed() {
        for socket in [SOCKET, "/x/y.sock"] {
            for bandwidth in [false, true] {
                let list = Conflist::new(Path::new(socket), bandwidth);
                let text = list.text();
                assert!(Conflist::is_ours(&text), "{text}");
                assert_eq!(text.contains("bandwidth"), bandwidth);
                assert_eq!(
                    text.contains("1.1.0"),
                    !bandwidth,
                    "not every bandwidth plugin supports it"
                );
                for changed in [
                    format!("{text} "),
                    text.replace("weft-net", "weft-nett"),
                    text[1..].to_owned(),
                ] {
                    assert!(!Conflist::is_ours(&changed), "{changed}");
                }
            }
        }
        assert!(!Conflist::is_ours(""));
    }
}
