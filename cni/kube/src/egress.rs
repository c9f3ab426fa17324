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
        let (address, labels) = text.split_once(" for ").unwrap_or((text, ""));
        let address = address
            .trim()
            .parse()
            .map_err(|_| format!("'{:.60}' is not an IP address", address.trim()))?;
        let label = |text: &'a str| {
            let (key, value) = text
                .split_once('=')
                .ok_or_else(|| format!("'{text:.60}' is not LABEL=VALUE"))?;
            Ok((key.trim(), value.trim()))
        };
        Ok(Self {
            address,
            labels: labels
                .split_terminator(',')
                .map(label)
                .collect::<Result<_, String>>()?,
        })
    }

    fn fits(&self, pod: &Pod) -> bool {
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
    let texts = annotation
        .split(';')
        .map(str::trim)
        .filter(|text| !text.is_empty());
    let entries: Vec<Entry<'_>> =
        texts
            .map(Entry::parse)
            .collect::<Result<_, _>>()
            .map_err(|reason| {
                let message = format!(
                    "the annotation {ANNOTATION} of the namespace {namespace} is ignored: {reason}"
                );
                let remedy = "write it in this format: `192.0.2.52 for app=billing; 192.0.2.51`";
                Box::new(Problem::error(
                    Code::InvalidAnnotation,
                    namespace,
                    message,
                    remedy,
                ))
            })?;
    let egress = |(index, entry): (usize, &Entry<'_>)| {
        let earlier = || {
            entries[..index]
                .iter()
                .filter(|other| other.address.is_ipv4() == entry.address.is_ipv4())
        };
        let takes = |pod: &&&Pod| {
            pod.namespace == namespace && entry.fits(pod) && !earlier().any(|other| other.fits(pod))
        };
        let labels: Vec<String> = entry
            .labels
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        let which = if labels.is_empty() {
            "*".to_owned()
        } else {
            labels.join(",")
        };
        let pods = pods
            .iter()
            .filter(takes)
            .map(|pod| pod.full_name())
            .collect();
        PodEgress {
            address: entry.address,
            name: format!("{namespace}/{which}"),
            pods,
        }
    };
    Ok(entries.iter().enumerate().map(egress).collect())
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
