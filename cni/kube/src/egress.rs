//! Parses the annotation that gives pods their egress (SNAT) addresses.
//!
//! The annotation is set on the namespace rather than the pod. Otherwise any user who can create
//! pods could use another team's egress address.

use std::net::IpAddr;

use weft_api::{Code, PodEgress, Problem};
use weft_policy::Pod;

/// The namespace annotation. Its value is a list such as
/// `192.0.2.52 for app=billing,tier=db; 192.0.2.51`.
pub const ANNOTATION: &str = "weft.dev/egress";

/// One entry of the egress annotation: an address, and the labels that a pod must have to use it.
struct Entry<'a> {
    address: IpAddr,
    labels: Vec<(&'a str, &'a str)>,
}

impl<'a> Entry<'a> {
    fn parse(text: &'a str) -> Result<Self, String> {
        let (address, selector) = text.split_once(" for ").unwrap_or((text, ""));
        let address = address.trim();
        let address = address
            .parse()
            .map_err(|_| format!("'{address:.60}' is not an IP address"))?;

        let mut labels = Vec::new();
        for label in weft_program::value::items(selector) {
            let Some((key, value)) = label.split_once('=') else {
                return Err(format!("'{label:.60}' is not LABEL=VALUE"));
            };
            labels.push((key.trim(), value.trim()));
        }
        Ok(Self { address, labels })
    }

    /// The labels as text, or `*` for an entry that selects all pods.
    fn selector(&self) -> String {
        if self.labels.is_empty() {
            return "*".to_owned();
        }
        let labels: Vec<String> = self
            .labels
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        labels.join(",")
    }

    fn selects(&self, pod: &Pod) -> bool {
        self.labels
            .iter()
            .all(|(key, value)| pod.labels.get(*key).is_some_and(|its| its.contains(*value)))
    }
}

/// Returns the egress addresses in a namespace's annotation, each with the `pods` that use it. For
/// each IP family, a pod uses the first entry whose labels match.
///
/// # Errors
/// The problem to report if the annotation is malformed.
pub fn of_namespace(
    namespace: &str,
    annotation: &str,
    pods: &[&Pod],
) -> Result<Vec<PodEgress>, Box<Problem>> {
    let entries: Vec<Entry<'_>> = annotation
        .split(';')
        .map(str::trim)
        .filter(|text| !text.is_empty())
        .map(Entry::parse)
        .collect::<Result<_, _>>()
        .map_err(|reason| invalid_annotation(namespace, &reason))?;

    let mut egress = Vec::new();
    for (index, entry) in entries.iter().enumerate() {
        let has_earlier_entry = |pod: &Pod| {
            entries[..index]
                .iter()
                .filter(|earlier| earlier.address.is_ipv4() == entry.address.is_ipv4())
                .any(|earlier| earlier.selects(pod))
        };
        let selected = pods
            .iter()
            .filter(|pod| pod.namespace == namespace)
            .filter(|pod| entry.selects(pod) && !has_earlier_entry(pod));
        egress.push(PodEgress {
            address: entry.address,
            name: format!("{namespace}/{}", entry.selector()),
            pods: selected.map(|pod| pod.full_name()).collect(),
        });
    }
    Ok(egress)
}

fn invalid_annotation(namespace: &str, reason: &str) -> Problem {
    let message =
        format!("the annotation {ANNOTATION} of the namespace {namespace} is ignored: {reason}");
    let remedy = "write it in this format: `192.0.2.52 for app=billing; 192.0.2.51`";
    Problem::error(Code::InvalidAnnotation, namespace, message, remedy)
}

#[cfg(test)]
mod tests {
    use weft_policy::labels;

    use super::*;

    #[test]
    fn a_pod_takes_the_first_address_of_each_version_that_fits() {
        let pod = |namespace: &str, app: &str| Pod {
            namespace: namespace.into(),
            name: app.into(),
            labels: labels([("app", app)]),
            ..Pod::default()
        };
        let pods = [
            &pod("shop", "billing"),
            &pod("shop", "web"),
            &pod("other", "billing"),
        ];
        let egress = of_namespace(
            "shop",
            "192.0.2.52 for app=billing; 192.0.2.51;2001:db8::1;",
            &pods,
        )
        .unwrap();
        let line =
            |egress: &PodEgress| format!("{} {} {:?}", egress.address, egress.name, egress.pods);
        assert_eq!(
            egress.iter().map(line).collect::<Vec<_>>(),
            [
                r#"192.0.2.52 shop/app=billing {"shop/billing"}"#,
                r#"192.0.2.51 shop/* {"shop/web"}"#,
                r#"2001:db8::1 shop/* {"shop/billing", "shop/web"}"#,
            ]
        );
    }

    #[test]
    fn a_malformed_annotation_is_reported() {
        for (text, mistake) in [
            ("192.0.2", "'192.0.2' is not an IP address"),
            ("192.0.2.1 for app", "'app' is not LABEL=VALUE"),
        ] {
            let problem = of_namespace("shop", text, &[]).unwrap_err();
            assert_eq!(
                (problem.code, problem.subject.as_str()),
                (Code::InvalidAnnotation, "shop")
            );
            assert!(problem.message.ends_with(mistake));
        }
    }
}
