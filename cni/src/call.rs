//! Parses and validates a CNI invocation. The verb and the pod come from environment variables
//! ([`CniCall`]), the network configuration from stdin ([`NetConf`]).
//!
//! ```text
//!                  x: required   o: optional
//!
//!                  ADD  DEL  CHECK  GC  STATUS  VERSION
//! CNI_COMMAND       x    x     x     x    x        x
//! CNI_CONTAINERID   x    x     x
//! CNI_IFNAME        x    x     x
//! CNI_NETNS         x          x
//! CNI_ARGS          o          o
//! CNI_PATH          with a delegated IPAM plugin
//! ```

use serde::{Deserialize, Deserializer};
use weft_api::CniName;

use crate::{
    arguments::Arguments,
    error::{Error, shown},
    result::{CniResult, Dns, Route},
};

/// The rule that [`is_name`] enforces, for error messages.
const NAME_RULE: &str =
    "it must start with a letter or digit and contain only letters, digits, '_', '.' and '-'";
/// Maximum length of a container ID in bytes. The container ID and the interface name together must
/// fit the router's 200-byte limit for attachment IDs.
const CONTAINER_ID_LIMIT: usize = 180;
/// Maximum length of an interface name in bytes: IFNAMSIZ without the terminating NUL.
const INTERFACE_NAME_LIMIT: usize = 15;
/// Maximum length of a path in bytes: `PATH_MAX` without the terminating NUL.
const PATH_LIMIT: usize = 4095;
/// The default API socket of the router.
const SOCKET: &str = "/run/weft/weft.sock";
/// The IPAM type that selects the router's built-in IPAM.
const OWN_IPAM: &str = "weft-ipam";

/// The environment variables, not yet validated.
#[derive(Clone, Debug, Default)]
pub(crate) struct Environment {
    /// The base name of `argv[0]`.
    pub(crate) name: String,
    /// `CNI_COMMAND`.
    pub(crate) command: Option<String>,
    /// `CNI_CONTAINERID`.
    pub(crate) container: Option<String>,
    /// `CNI_NETNS`.
    pub(crate) netns: Option<String>,
    /// `CNI_IFNAME`.
    pub(crate) ifname: Option<String>,
    /// `CNI_ARGS`.
    pub(crate) args: Option<String>,
    /// `CNI_PATH`.
    pub(crate) path: Option<String>,
}

/// The CNI verbs. VERSION is handled separately, because it needs neither a pod nor a
/// configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verb {
    Add,
    Del,
    Check,
    Gc,
    Status,
}

impl Verb {
    const ALL: [Self; 5] = [Self::Add, Self::Del, Self::Check, Self::Gc, Self::Status];

    /// The name of the verb in `CNI_COMMAND`.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Add => "ADD",
            Self::Del => "DEL",
            Self::Check => "CHECK",
            Self::Gc => "GC",
            Self::Status => "STATUS",
        }
    }

    /// Parses `CNI_COMMAND`.
    pub(crate) fn parse(command: Option<&str>) -> Result<Self, Error> {
        let Some(command) = command.filter(|command| !command.is_empty()) else {
            return Err(Error::environment(
                "CNI_COMMAND is missing: this is a CNI plugin and must be run by a container \
                 runtime",
            ));
        };
        let known = Self::ALL.into_iter().find(|verb| verb.as_str() == command);
        known.ok_or_else(|| {
            Error::environment(format!("CNI_COMMAND is unknown: {}", shown(command)))
        })
    }
}

/// A validated invocation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CniCall {
    /// The verb.
    pub(crate) verb: Verb,
    /// The container ID and interface name; empty for GC and STATUS.
    pub(crate) name: CniName,
    /// The path of the network namespace; empty if the verb needs none.
    pub(crate) netns: String,
    /// The parsed `CNI_ARGS`.
    pub(crate) arguments: Arguments,
}

impl CniCall {
    /// Validates the variables that the verb needs. The error names every variable that is missing
    /// or invalid.
    pub(crate) fn parse(verb: Verb, environment: &Environment) -> Result<Self, Error> {
        let mut errors = Vec::new();
        let mut call = Self {
            verb,
            name: CniName::default(),
            netns: String::new(),
            arguments: Arguments::default(),
        };
        if matches!(verb, Verb::Add | Verb::Del | Verb::Check) {
            call.name.container = required(
                "CNI_CONTAINERID",
                &environment.container,
                check_container_id,
                &mut errors,
            );
            call.name.ifname =
                required("CNI_IFNAME", &environment.ifname, check_ifname, &mut errors);
        }
        if matches!(verb, Verb::Add | Verb::Check) {
            call.netns = required("CNI_NETNS", &environment.netns, check_path, &mut errors);
            match Arguments::parse(environment.args.as_deref().unwrap_or_default()) {
                Ok(arguments) => call.arguments = arguments,
                Err(reason) => errors.push(format!("CNI_ARGS is invalid: {reason}")),
            }
        }
        if errors.is_empty() {
            Ok(call)
        } else {
            Err(Error::environment(errors.join("; ")))
        }
    }
}

/// Returns the value of a required variable. If it is missing or invalid, appends a message to
/// `errors`.
fn required(name: &str, value: &Option<String>, check: Check, errors: &mut Vec<String>) -> String {
    let value = value.clone().unwrap_or_default();
    if value.is_empty() {
        errors.push(format!("{name} is missing"));
    } else if let Err(reason) = check(&value) {
        errors.push(format!("{name} is invalid ({}): {reason}", shown(&value)));
    }
    value
}

/// Validates a value; the error is the reason why it is invalid.
type Check = fn(&str) -> Result<(), &'static str>;

fn check_container_id(value: &str) -> Result<(), &'static str> {
    if !is_name(value) {
        Err(NAME_RULE)
    } else if value.len() > CONTAINER_ID_LIMIT {
        Err("it is longer than 180 bytes")
    } else {
        Ok(())
    }
}

fn check_ifname(value: &str) -> Result<(), &'static str> {
    // The kernel would treat a name with `%` as a template, such as `eth%d`.
    let is_forbidden =
        |c: char| matches!(c, '/' | ':' | '%') || c.is_whitespace() || c.is_control();
    if value.len() > INTERFACE_NAME_LIMIT {
        Err("it is longer than 15 bytes")
    } else if value == "." || value == ".." || value.contains(is_forbidden) {
        Err("it must not be '.' or '..', or contain '/', ':', '%' or whitespace")
    } else {
        Ok(())
    }
}

fn check_path(value: &str) -> Result<(), &'static str> {
    if !value.starts_with('/') {
        Err("it must be an absolute path")
    } else if value.len() > PATH_LIMIT {
        Err("it is longer than 4095 bytes")
    } else {
        Ok(())
    }
}

/// Whether a string is a valid container ID or network name (section 1 of the specification).
fn is_name(value: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-');
    value.starts_with(|c: char| c.is_ascii_alphanumeric()) && value.chars().all(is_allowed)
}

/// The network configuration. Unknown fields are ignored, because runtimes and later CNI versions
/// add their own.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct NetConf {
    /// The network's name.
    #[serde(default)]
    pub(crate) name: String,
    /// The expected bridge name. The router rejects the pod if its bridge is named differently.
    pub(crate) bridge: Option<String>,
    /// The pod MTU in bytes; 0 selects the router's MTU.
    pub(crate) mtu: Option<u32>,
    /// Whether a pod can reach itself through its own service address; on by default.
    pub(crate) hairpin_mode: Option<bool>,
    /// Whether traffic to external networks is masqueraded; on by default.
    pub(crate) ip_masq: Option<bool>,
    /// The `ipam` section, which configures address allocation.
    #[serde(default)]
    pub(crate) ipam: IpamConf,
    /// The API socket of the router.
    pub(crate) socket: Option<String>,
    /// DNS settings, which are copied to the result.
    pub(crate) dns: Option<Dns>,
    args: Option<Args>,
    runtime_config: Option<RuntimeConfig>,
    prev_result: Option<serde_json::Value>,
    #[serde(
        rename = "cni.dev/valid-attachments",
        default,
        deserialize_with = "null_as_empty"
    )]
    valid: Option<Vec<ValidAttachment>>,
}

/// The `ipam` section of the network configuration, which configures address allocation.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct IpamConf {
    /// The IPAM plugin; empty or `weft-ipam` selects the router's built-in IPAM.
    #[serde(rename = "type", default)]
    kind: String,
    /// The subnet from which addresses are allocated.
    pub(crate) subnet: Option<String>,
    /// The gateway for routes that do not specify one.
    pub(crate) gateway: Option<String>,
    /// The routes in the pod; by default one default route.
    pub(crate) routes: Option<Vec<Route>>,
}

/// The `args` section. `args.cni` is an older way to request addresses (see CONVENTIONS.md in the
/// CNI repository).
#[derive(Debug, Deserialize)]
struct Args {
    cni: Option<RuntimeConfig>,
}

/// The `runtimeConfig` section, in which the runtime passes `ips`, `mac` and `portMappings`.
#[derive(Debug, Deserialize)]
struct RuntimeConfig {
    ips: Option<Vec<String>>,
    mac: Option<String>,
    #[serde(rename = "portMappings")]
    ports: Option<Vec<PortMapping>>,
}

/// A published port; the router validates it. containerd capitalises the field names.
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
    /// The mapping in the router's syntax: `[HOST_IP:]HOST_PORT:CONTAINER_PORT/PROTOCOL`.
    fn text(&self) -> String {
        let Self {
            host_port,
            container_port,
            protocol,
            host_ip,
        } = self;
        let colon = if host_ip.is_empty() { "" } else { ":" };
        let protocol = if protocol.is_empty() { "tcp" } else { protocol };
        format!("{host_ip}{colon}{host_port}:{container_port}/{protocol}")
    }
}

/// An attachment that is still in use and that GC must keep.
#[derive(Debug, Deserialize)]
struct ValidAttachment {
    #[serde(rename = "containerID")]
    container: String,
    ifname: String,
}

/// Deserializes an explicit `null` as an empty list, to distinguish it from a missing field
/// (`None`).
fn null_as_empty<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Vec<ValidAttachment>>, D::Error> {
    Ok(Some(Option::deserialize(deserializer)?.unwrap_or_default()))
}

impl NetConf {
    /// Parses and validates a configuration.
    pub(crate) fn parse(input: &[u8]) -> Result<Self, Error> {
        let conf: Self =
            serde_json::from_slice(input).map_err(|error| Error::undecodable(&error))?;
        if !is_name(&conf.name) {
            return Err(Error::configuration(format!(
                "name {}: {NAME_RULE}",
                shown(&conf.name)
            )));
        }
        if !conf.ipam.kind.is_empty() && !is_name(&conf.ipam.kind) {
            // The IPAM type is used as a file name in `CNI_PATH`, so it must not contain a slash.
            let kind = shown(&conf.ipam.kind);
            return Err(Error::configuration(format!(
                "ipam type {kind} is not a valid plugin name"
            )));
        }
        if !conf.socket().starts_with('/') {
            return Err(Error::configuration(
                "the socket field must be an absolute path",
            ));
        }
        Ok(conf)
    }

    /// The API socket of the router.
    pub(crate) fn socket(&self) -> &str {
        self.socket.as_deref().unwrap_or(SOCKET)
    }

    /// The delegated IPAM plugin, or `None` if the router allocates addresses.
    pub(crate) fn delegate(&self) -> Option<&str> {
        match self.ipam.kind.as_str() {
            "" | OWN_IPAM => None,
            plugin => Some(plugin),
        }
    }

    /// The requested MTU.
    pub(crate) fn mtu(&self) -> Option<u32> {
        self.mtu.filter(|mtu| *mtu > 0)
    }

    /// The requested addresses. Precedence: `runtimeConfig`, then `args.cni`, then `CNI_ARGS`.
    pub(crate) fn addresses(&self, arguments: &[String]) -> Vec<String> {
        self.requested()
            .filter_map(|section| section.ips.as_deref())
            .find(|ips| !ips.is_empty())
            .unwrap_or(arguments)
            .to_vec()
    }

    /// The requested MAC address. Precedence: `runtimeConfig`, then `args.cni`, then `CNI_ARGS`.
    pub(crate) fn mac(&self, argument: Option<&str>) -> Option<String> {
        self.requested()
            .filter_map(|section| section.mac.as_deref())
            .find(|mac| !mac.is_empty())
            .or(argument)
            .map(str::to_owned)
    }

    /// Returns the ports to publish, in the router's syntax. Only `runtimeConfig` is read. Port
    /// mappings in `args` are untrusted, because the pod's author may control that section.
    pub(crate) fn published_ports(&self) -> Vec<String> {
        self.runtime_config
            .iter()
            .flat_map(|config| config.ports.iter().flatten())
            .map(PortMapping::text)
            .collect()
    }

    /// The sections that can request addresses, by precedence.
    fn requested(&self) -> impl Iterator<Item = &RuntimeConfig> {
        let older = self.args.as_ref().and_then(|args| args.cni.as_ref());
        self.runtime_config.iter().chain(older)
    }

    /// Parses `prevResult`. In ADD it is the previous plugin's result; in later verbs it is the
    /// result of ADD.
    pub(crate) fn previous(&self) -> Result<Option<CniResult>, Error> {
        self.prev_result
            .as_ref()
            .filter(|previous| !previous.is_null())
            .map(CniResult::parse)
            .transpose()
            .map_err(|error| Error::configuration(format!("prevResult cannot be decoded: {error}")))
    }

    /// The attachments that GC must keep. A missing list is an error, because reading it as empty
    /// would detach every pod of the network.
    pub(crate) fn valid(&self) -> Result<Vec<CniName>, Error> {
        let missing = || Error::configuration("cni.dev/valid-attachments is missing");
        let valid = self.valid.as_ref().ok_or_else(missing)?.iter();
        Ok(valid
            .map(|one| CniName {
                container: one.container.clone(),
                ifname: one.ifname.clone(),
            })
            .collect())
    }
}

#[cfg(test)]
mod tests;
