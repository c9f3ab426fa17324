//! Parses `CNI_ARGS`: the `KEY=VALUE` pairs that identify the pod and may request IP and MAC
//! addresses.

use weft_api::PodName;

use crate::error::shown;

/// The arguments that this plugin supports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Arguments {
    /// `IP`: the requested addresses.
    pub(crate) addresses: Vec<String>,
    /// `MAC`: the requested MAC address.
    pub(crate) mac: Option<String>,
    /// `K8S_POD_NAMESPACE` and `K8S_POD_NAME`: the Kubernetes pod.
    pub(crate) pod: Option<PodName>,
    /// `K8S_POD_UID`: the pod's UID, if the API server assigned it. `None` for a static pod.
    pub(crate) pod_uid: Option<String>,
    /// The name of a Podman container, which Podman passes as `K8S_POD_NAME` without a
    /// `K8S_POD_NAMESPACE`.
    pub(crate) container: Option<String>,
}

impl Arguments {
    /// Parses `KEY=VALUE;…`. Other `K8S_*` keys are ignored. Unknown keys are an error unless
    /// `IgnoreUnknown` is set.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let mut arguments = Self::default();
        let mut unknown = Vec::new();
        let mut ignore_unknown = false;
        let mut namespace = "";
        let mut name = "";
        for pair in text.split(';').filter(|pair| !pair.is_empty()) {
            let Some((key, value)) = pair.split_once('=') else {
                return Err(format!("{} is not KEY=VALUE", shown(pair)));
            };
            match key {
                "IP" => arguments.addresses.extend(split_list(value)),
                "MAC" => arguments.mac = Some(value.to_owned()).filter(|mac| !mac.is_empty()),
                "IgnoreUnknown" => {
                    let invalid = || format!("{}: the value must be true or false", shown(pair));
                    ignore_unknown = flag(value).ok_or_else(invalid)?;
                }
                "K8S_POD_NAMESPACE" => namespace = value,
                "K8S_POD_NAME" => name = value,
                // Accept only UIDs from the API server, which contain hyphens. A static pod's UID
                // has none.
                "K8S_POD_UID" if value.contains('-') => arguments.pod_uid = Some(value.to_owned()),
                _ if key.starts_with("K8S_") => {}
                _ => unknown.push(key),
            }
        }

        // `IgnoreUnknown` may come after the keys that it covers.
        if !ignore_unknown && let Some(key) = unknown.first() {
            return Err(format!(
                "key {} is unknown, and IgnoreUnknown is not set",
                shown(key)
            ));
        }

        match (namespace, name) {
            (_, "") => {}
            ("", name) => arguments.container = Some(name.to_owned()),
            _ => {
                arguments.pod = Some(PodName {
                    namespace: namespace.to_owned(),
                    name: name.to_owned(),
                })
            }
        }
        Ok(arguments)
    }
}

/// Splits a comma-separated list.
fn split_list(text: &str) -> impl Iterator<Item = String> + '_ {
    text.split(',')
        .map(str::trim)
        .filter(|part| !part.is_empty())
        .map(str::to_owned)
}

fn flag(text: &str) -> Option<bool> {
    match text {
        "1" | "true" | "True" | "TRUE" => Some(true),
        "0" | "false" | "False" | "FALSE" | "" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_runtime_may_ask_for_an_address_and_a_mac() {
        let arguments =
            Arguments::parse("IP=10.32.0.5/12,10.32.0.6;MAC=0a:00:00:00:00:01;").unwrap();
        assert_eq!(arguments.addresses, ["10.32.0.5/12", "10.32.0.6"]);
        assert_eq!(arguments.mac.as_deref(), Some("0a:00:00:00:00:01"));
        assert_eq!(Arguments::parse("").unwrap(), Arguments::default());
    }

    #[test]
    fn kubernetes_names_the_pod_and_podman_its_container() {
        let text = "IgnoreUnknown=1;K8S_POD_NAMESPACE=kube-system;K8S_POD_NAME=dns-0;K8S_POD_UID=1";
        let pod = PodName {
            namespace: "kube-system".into(),
            name: "dns-0".into(),
        };
        assert_eq!(Arguments::parse(text).unwrap().pod, Some(pod));
        let podman = Arguments::parse("IgnoreUnknown=1;K8S_POD_NAME=web").unwrap();
        assert_eq!(
            (podman.pod, podman.container.as_deref()),
            (None, Some("web"))
        );
    }

    #[test]
    fn a_static_pod_has_no_uid_of_the_api_server() {
        let uid = |uid: &str| {
            Arguments::parse(&format!("K8S_POD_UID={uid}"))
                .unwrap()
                .pod_uid
        };
        assert!(uid("0b6f1a52-3c1e-4d0a-9a57-6f7c2f1d8e90").is_some());
        assert_eq!(uid("0b6f1a523c1e4d0a9a576f7c2f1d8e90"), None);
    }

    #[test]
    fn unknown_keys_are_refused_unless_they_are_to_be_ignored() {
        assert!(Arguments::parse("FOO=bar").unwrap_err().contains("FOO"));
        for text in [
            "IgnoreUnknown=1;FOO=bar",
            "FOO=bar;IgnoreUnknown=true",
            "K8S_POD_NAMESPACE=x;K8S_ANY=y",
        ] {
            assert_eq!(Arguments::parse(text).unwrap(), Arguments::default());
        }
        assert!(Arguments::parse("FOO").is_err());
        assert!(Arguments::parse("IgnoreUnknown=maybe").is_err());
    }
}
