//! The network configuration, which the runtime writes to stdin.
//!
//! Unknown fields are ignored, because runtimes and later versions of the specification add their own.

use serde::{Deserialize, Deserializer};
use weft_api::CniName;

use crate::{call::is_name, error::Error, result::Dns, result::Outcome, result::Route};

/// The default API socket of the router.
const SOCKET: &str = "/run/weft/weft.sock";
/// The IPAM type that stands for the router itself.
const OWN_IPAM: &str = "weft-ipam";

/// A network configuration.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct NetConf {
    /// The network's name.
    #[serde(default)]
    pub(crate) name: String,
    /// The name of the bridge; the router refuses the pod if its own has another name.
    pub(crate) bridge: Option<String>,
    /// The MTU of the pods in bytes; 0 stands for that of the router.
    pub(crate) mtu: Option<u32>,
    /// Whether a pod can reach itself through its own service address; on by default.
    pub(crate) hairpin_mode: Option<bool>,
    /// Whether traffic to other networks gets the source address of the host; on by default.
    pub(crate) ip_masq: Option<bool>,
    /// How addresses are allocated.
    #[serde(default)]
    pub(crate) ipam: IpamConf,
    /// The API socket of the router.
    pub(crate) socket: Option<String>,
    /// DNS settings, which are copied to the result.
    pub(crate) dns: Option<Dns>,
    args: Option<Arguments>,
    runtime_config: Option<RuntimeConfig>,
    prev_result: Option<serde_json::Value>,
    #[serde(rename = "cni.dev/valid-attachments", default, deserialize_with = "given")]
    valid: Option<Vec<Attachment>>,
}

/// How addresses are allocated.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct IpamConf {
    /// The IPAM plugin; empty or `weft-ipam` stands for the router.
    #[serde(rename = "type", default)]
    kind: String,
    /// The subnet from which addresses are allocated.
    pub(crate) subnet: Option<String>,
    /// The gateway of routes that name none.
    pub(crate) gateway: Option<String>,
    /// The routes in the pod; by default one default route.
    pub(crate) routes: Option<Vec<Route>>,
}

/// `args.cni`: an older way to request addresses (CONVENTIONS.md of the specification).
#[derive(Debug, Deserialize)]
struct Arguments {
    cni: Option<RuntimeConfig>,
}

/// `runtimeConfig`: the capabilities `ips`, `mac` and `portMappings`.
#[derive(Debug, Deserialize)]
struct RuntimeConfig {
    ips: Option<Vec<String>>,
    mac: Option<String>,
    #[serde(rename = "portMappings")]
    ports: Option<Vec<PortMapping>>,
}

/// A published port, which the router checks. containerd begins the names of the fields with capitals.
#[derive(Debug, Deserialize)]
struct PortMapping {
    #[serde(rename = "hostPort", alias = "HostPort")]
    host_port: i64,
    #[serde(rename = "containerPort", alias = "ContainerPort")]
    container_port: i64,
    #[serde(default, alias = "Protocol")]
    protocol: String,
    #[serde(default, rename = "hostIP", alias = "HostIP", alias = "hostIp")]
    host_ip: String,
}

impl PortMapping {
    fn text(&self) -> String {
        let Self { host_port, container_port, protocol, host_ip } = self;
        let colon = if host_ip.is_empty() { "" } else { ":" };
        let protocol = if protocol.is_empty() { "tcp" } else { protocol };
        format!("{host_ip}{colon}{host_port}:{container_port}/{protocol}")
    }
}

/// One attachment that is in use.
#[derive(Debug, Deserialize)]
struct Attachment {
    #[serde(rename = "containerID")]
    container: String,
    ifname: String,
}

/// Reads `null` as an empty list, so that only a missing list is `None`.
fn given<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<Attachment>>, D::Error> {
    Ok(Some(Option::deserialize(deserializer)?.unwrap_or_default()))
}

impl NetConf {
    /// Reads and checks a configuration.
    pub(crate) fn parse(input: &[u8]) -> Result<Self, Error> {
        let conf: Self = serde_json::from_slice(input).map_err(|error| Error::undecodable(&error))?;
        if !is_name(&conf.name) {
            let shown: String = conf.name.chars().take(60).collect();
            return Err(Error::configuration(format!(
                "name {shown:?}: it must begin with a letter or digit and go on with letters, digits, '_', '.' and '-'"
            )));
        }
        if !conf.ipam.kind.is_empty() && !is_name(&conf.ipam.kind) {
            // The type becomes part of a path, so it must not contain a slash.
            let shown: String = conf.ipam.kind.chars().take(60).collect();
            return Err(Error::configuration(format!("ipam type {shown:?} is not the name of a plugin")));
        }
        if conf.socket.as_ref().is_some_and(|socket| !socket.starts_with('/')) {
            return Err(Error::configuration("socket: it must be an absolute path"));
        }
        Ok(conf)
    }

    /// The API socket of the router.
    pub(crate) fn socket(&self) -> &str {
        self.socket.as_deref().unwrap_or(SOCKET)
    }

    /// The IPAM plugin that allocates addresses instead of the router, if there is one.
    pub(crate) fn delegate(&self) -> Option<&str> {
        Some(self.ipam.kind.as_str()).filter(|kind| !kind.is_empty() && *kind != OWN_IPAM)
    }

    /// The requested MTU.
    pub(crate) fn mtu(&self) -> Option<u32> {
        self.mtu.filter(|mtu| *mtu > 0)
    }

    /// The requested addresses. If there are several lists, the newest way to request addresses wins.
    pub(crate) fn addresses(&self, arguments: &[String]) -> Vec<String> {
        let asked = self.asked().filter_map(|asked| asked.ips.clone());
        asked.chain([arguments.to_vec()]).find(|ips| !ips.is_empty()).unwrap_or_default()
    }

    /// The requested MAC address. If there are several, the newest way to request one wins.
    pub(crate) fn mac(&self, argument: Option<&str>) -> Option<String> {
        let asked = self.asked().find_map(|asked| asked.mac.clone().filter(|mac| !mac.is_empty()));
        asked.or_else(|| argument.map(str::to_owned))
    }

    /// The ports to publish, as the router reads them. Only the runtime can ask for them: `args` may come from the pod's author.
    pub(crate) fn published_ports(&self) -> Vec<String> {
        self.runtime_config
            .iter()
            .flat_map(|config| config.ports.iter().flatten())
            .map(PortMapping::text)
            .collect()
    }

    fn asked(&self) -> impl Iterator<Item = &RuntimeConfig> {
        let older = self.args.as_ref().and_then(|args| args.cni.as_ref());
        self.runtime_config.iter().chain(older)
    }

    /// The result of the previous plugin in the chain, or of the ADD of this pod.
    pub(crate) fn previous(&self) -> Result<Option<Outcome>, Error> {
        let previous = self.prev_result.as_ref().filter(|previous| !previous.is_null());
        previous
            .map(Outcome::parse)
            .transpose()
            .map_err(|error| Error::configuration(format!("prevResult cannot be decoded: {error}")))
    }

    /// The interfaces that a garbage collection must keep.
    pub(crate) fn valid(&self) -> Result<Vec<CniName>, Error> {
        let missing = || Error::configuration("cni.dev/valid-attachments is missing");
        let valid = self.valid.as_ref().ok_or_else(missing)?.iter();
        Ok(valid
            .map(|one| CniName { container: one.container.clone(), ifname: one.ifname.clone() })
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<NetConf, Error> {
        NetConf::parse(text.as_bytes())
    }

    #[test]
    fn the_smallest_configuration_has_defaults_and_unknown_fields_pass() {
        let conf =
            parse(r#"{"name":"weft","type":"weft-net","future":{"x":[1]},"ipam":{"also":1}}"#).unwrap();
        assert_eq!(conf.socket(), "/run/weft/weft.sock");
        assert_eq!((conf.delegate(), conf.mtu()), (None, None));
        assert!(conf.addresses(&[]).is_empty() && conf.previous().unwrap().is_none());
        assert!(
            parse(r#"{"name":"weft","ipam":{"type":"weft-ipam"},"mtu":0}"#).unwrap().delegate().is_none()
        );
    }

    #[test]
    fn undecodable_is_code_6_and_invalid_is_code_7() {
        let deep = format!("{{\"name\":\"n\",\"prevResult\":{}{}}}", "[".repeat(5000), "]".repeat(5000));
        for bad in [
            "",
            "{",
            "[]",
            "7",
            r#"{"name":7}"#,
            r#"{"name":"n","name":"m"}"#,
            r#"{"name":"n","mtu":-1}"#,
            &deep,
        ] {
            assert_eq!(parse(bad).unwrap_err().code, 6, "{}", &bad[..bad.len().min(40)]);
        }
        for bad in [
            "{}",
            r#"{"name":""}"#,
            r#"{"name":"../../x"}"#,
            r#"{"name":"n","ipam":{"type":"../host-local"}}"#,
            r#"{"name":"n","socket":"weft.sock"}"#,
        ] {
            assert_eq!(parse(bad).unwrap_err().code, 7, "{bad}");
        }
    }

    #[test]
    fn the_newest_way_to_ask_for_an_address_wins() {
        let conf = parse(
            r#"{"name":"n","args":{"cni":{"ips":["10.0.0.2"],"mac":"02:00:00:00:00:02"}},
                "runtimeConfig":{"ips":["10.0.0.1/8"]}}"#,
        );
        let conf = conf.unwrap();
        assert_eq!(conf.addresses(&["10.0.0.3".into()]), ["10.0.0.1/8"]);
        assert_eq!(conf.mac(Some("02:00:00:00:00:03")).unwrap(), "02:00:00:00:00:02");
        let conf = parse(r#"{"name":"n"}"#).unwrap();
        assert_eq!(conf.addresses(&["10.0.0.3".into()]), ["10.0.0.3"]);
    }

    #[test]
    fn a_list_of_attachments_may_be_empty_but_not_missing() {
        let conf = |list: &str| parse(&format!(r#"{{"name":"n"{list}}}"#)).unwrap().valid();
        assert_eq!(conf("").unwrap_err().code, 7);
        assert!(conf(r#","cni.dev/valid-attachments":null"#).unwrap().is_empty());
        assert!(conf(r#","cni.dev/valid-attachments":[]"#).unwrap().is_empty());
        let one = conf(r#","cni.dev/valid-attachments":[{"containerID":"c","ifname":"eth0"}]"#).unwrap();
        assert_eq!(one, [CniName { container: "c".into(), ifname: "eth0".into() }]);
    }
}
