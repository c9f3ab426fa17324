//! Reads policies from the documents of a file, as `kubectl apply` and the Kubernetes API server
//! would.

mod cluster;
mod field;
mod spec;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::container::{DEFAULT_NAMESPACE, is_namespace, namespace_name, namespace_of};
use crate::label;
use crate::object::{Kind, Object};
use field::{Field, Invalid};

const API_VERSION: &str = "networking.k8s.io/v1";
const KIND: &str = "NetworkPolicy";
const CLUSTER_KIND: &str = "ClusterNetworkPolicy";

/// The fields of `metadata` that do not affect a policy. The API server writes most of them.
const OTHER_METADATA: [&str; 12] = [
    "clusterName",
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "finalizers",
    "generateName",
    "generation",
    "managedFields",
    "ownerReferences",
    "resourceVersion",
    "selfLink",
    "uid",
];

/// The contents of a policy file.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Manifest {
    /// The policies, in the order of the file.
    pub policies: Vec<Object>,
    /// The kind, the namespace and the name of each policy.
    names: BTreeSet<(Kind, String, String)>,
    /// The number of objects of each other kind.
    skipped: BTreeMap<String, usize>,
    /// The network policies of other APIs, such as Calico's.
    foreign: Vec<String>,
}

/// Why a file cannot be applied.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{object}: {invalid}")]
pub struct ManifestError {
    /// The object's kind and name, or else its position in the file.
    object: String,
    invalid: Invalid,
}

impl Manifest {
    /// Adds the policies of the document with this number. Those without a namespace get
    /// `namespace`, or else `default`.
    ///
    /// # Errors
    /// The Kubernetes API would reject a policy, a policy cannot mean on plain hosts what it means
    /// in Kubernetes, or it names another namespace than `namespace`.
    pub fn add_document(
        &mut self,
        number: usize,
        document: &Value,
        namespace: Option<&str>,
    ) -> Result<(), ManifestError> {
        // An empty YAML document, as after a trailing `---`, is null.
        if document.is_null() {
            return Ok(());
        }
        self.add(document, &format!("document {number}"), None, namespace)
    }

    /// The same for one item of the document `list`, which has been added without its items. It
    /// does nothing if that is no list.
    ///
    /// # Errors
    /// As [`Self::add_document`].
    pub fn add_item(
        &mut self,
        (number, list): (usize, &Value),
        (item_number, item): (usize, &Value),
        namespace: Option<&str>,
    ) -> Result<(), ManifestError> {
        let Ok((version, kind)) = type_of(&Field::root(list), None) else {
            return Ok(());
        };
        let Some(item_kind) = kind.strip_suffix("List") else {
            return Ok(());
        };
        let of_list = (!item_kind.is_empty()).then_some((version, item_kind));
        let position = format!("document {number}, item {item_number}");
        self.add(item, &position, of_list, namespace)
    }

    /// Returns the document from which [`Self::add_document`] and `kubectl apply` read these
    /// policies.
    pub fn export(policies: &[Object]) -> Value {
        let item = |policy: &Object| {
            let (version, metadata) = match policy.kind {
                Kind::NetworkPolicy => (
                    API_VERSION,
                    json!({"name": policy.name, "namespace": namespace_name(&policy.namespace)}),
                ),
                Kind::ClusterNetworkPolicy => {
                    (cluster::API_VERSIONS[0], json!({"name": policy.name}))
                }
            };
            json!({
                "apiVersion": version,
                "kind": policy.kind,
                "metadata": metadata,
                "spec": policy.spec,
            })
        };
        let items: Vec<Value> = policies.iter().map(item).collect();
        json!({"apiVersion": "v1", "kind": "List", "items": items})
    }

    /// Returns messages about the objects that are not applied.
    pub fn notes(&self) -> Vec<String> {
        let skipped = self
            .skipped
            .iter()
            .map(|(kind, count)| format!("skipped {count} of kind {kind}"));
        let foreign = self
            .foreign
            .iter()
            .map(|object| format!("skipped {object}: Weft does NOT enforce it"));
        skipped.chain(foreign).collect()
    }

    /// Adds one object, or the items of a list. The API server omits the type from the items of a
    /// typed list, so they inherit it as `of_list`: an API version and a kind.
    fn add(
        &mut self,
        object: &Value,
        position: &str,
        of_list: Option<(&str, &str)>,
        namespace: Option<&str>,
    ) -> Result<(), ManifestError> {
        let root = Field::root(object);
        let unnamed = |invalid| ManifestError {
            object: position.to_owned(),
            invalid,
        };
        let (version, kind) = type_of(&root, of_list).map_err(unnamed)?;
        if let Some(item_kind) = kind.strip_suffix("List")
            && object.get("items").is_some()
        {
            let is_typed = !item_kind.is_empty();
            let of_list = is_typed.then_some((version, item_kind));
            for (number, item) in (1..).zip(root.get("items").items().map_err(unnamed)?) {
                let position = format!("{position}, item {number}");
                self.add(item.value, &position, of_list, namespace)?;
            }
            return Ok(());
        }

        let name = object["metadata"]["name"]
            .as_str()
            .filter(|name| !name.is_empty());
        let shown = name.map_or_else(|| position.to_owned(), |name| format!("{kind} {name}"));
        if is_meant_as_policy(version, kind) || cluster::is_meant(version, kind) {
            let added = self.add_policy(&root, (version, kind), namespace);
            return added.map_err(|invalid| ManifestError {
                object: shown,
                invalid,
            });
        }
        if kind.ends_with(KIND) {
            self.foreign.push(format!("{shown} of {version}"));
        } else {
            *self.skipped.entry(kind.to_owned()).or_default() += 1;
        }
        Ok(())
    }

    fn add_policy(
        &mut self,
        root: &Field<'_>,
        (version, kind): (&str, &str),
        namespace: Option<&str>,
    ) -> Result<(), Invalid> {
        let is_of_cluster = cluster::is_meant(version, kind);
        let (versions, expected) = if is_of_cluster {
            (&cluster::API_VERSIONS[..], CLUSTER_KIND)
        } else {
            (&[API_VERSION][..], KIND)
        };
        root.get("apiVersion").ensure(
            versions.contains(&version),
            format!("change '{version}' to {}", versions[0]),
        )?;
        root.get("kind")
            .ensure(kind == expected, format!("change '{kind}' to {expected}"))?;
        root.has_only(&["apiVersion", "kind", "metadata", "spec", "status"])?;
        let metadata = root.get("metadata");
        let kind = if is_of_cluster {
            let field = metadata.get("namespace");
            field.ensure(
                field.text()?.is_empty(),
                "a ClusterNetworkPolicy has none; select namespaces in spec.subject",
            )?;
            Kind::ClusterNetworkPolicy
        } else {
            Kind::NetworkPolicy
        };
        let (namespace, name) = read_metadata(&metadata, namespace.filter(|_| !is_of_cluster))?;
        let is_new = self
            .names
            .insert((kind, namespace.clone(), name.to_owned()));
        metadata
            .get("name")
            .ensure(is_new, "there are two policies of this name; rename one")?;
        let spec = match kind {
            Kind::NetworkPolicy => spec::read(&root.get("spec"))?,
            Kind::ClusterNetworkPolicy => cluster::read(&root.get("spec"))?,
        };
        self.policies.push(Object {
            kind,
            namespace,
            name: name.to_owned(),
            spec,
        });
        Ok(())
    }
}

/// Returns an object's API version and kind.
fn type_of<'a>(
    root: &Field<'a>,
    of_list: Option<(&'a str, &'a str)>,
) -> Result<(&'a str, &'a str), Invalid> {
    root.ensure(
        root.value.is_object(),
        "expected a Kubernetes object, with apiVersion and kind",
    )?;
    let read = |name, inherited: Option<&'a str>| {
        let field = root.get(name);
        match field.text()? {
            "" => inherited.ok_or_else(|| field.invalid("is required")),
            text => Ok(text),
        }
    };
    let (version, kind) = of_list.unzip();
    Ok((read("apiVersion", version)?, read("kind", kind)?))
}

/// Whether an object is a Kubernetes `NetworkPolicy`, or one with a mistake in its type. Skipping
/// the latter would leave containers open.
fn is_meant_as_policy(version: &str, kind: &str) -> bool {
    let group = version.split_once('/').map_or("", |(group, _)| group);
    if group == "networking.k8s.io" {
        // These are the group's other kinds, so anything else is a misspelling.
        return !["Ingress", "IngressClass", "IPAddress", "ServiceCIDR"].contains(&kind);
    }
    // The group of a third-party API has a dot. One with `k8s` is taken for a misspelling.
    let is_built_in = !group.contains('.') || group.contains("k8s");
    is_built_in && kind.eq_ignore_ascii_case(KIND)
}

/// Returns a policy's namespace and name. `given` is the namespace that the user has asked for.
fn read_metadata<'a>(
    metadata: &Field<'a>,
    given: Option<&str>,
) -> Result<(String, &'a str), Invalid> {
    let used = ["name", "namespace", "labels", "annotations"];
    for (key, field) in metadata.entries()? {
        if !used.contains(&key) && !OTHER_METADATA.contains(&key) {
            let expected = used.join(", ");
            return Err(field.invalid(format!("unknown field; expected one of {expected}")));
        }
    }
    spec::check_labels(&metadata.get("labels"))?;
    for (key, annotation) in metadata.get("annotations").entries()? {
        // Unlike that of a label, the prefix of an annotation may have capital letters.
        annotation.accept(label::check_key(&key.to_ascii_lowercase()))?;
        annotation.text()?;
    }

    let field = metadata.get("name");
    let name = field.text()?;
    field.ensure(!name.is_empty(), "is required")?;
    field.ensure(
        label::is_subdomain(name),
        "use at most 253 lowercase letters, digits, '-' and '.', with a letter or digit at both \
         ends",
    )?;

    let field = metadata.get("namespace");
    let namespace = match field.text()? {
        "" => given.unwrap_or(DEFAULT_NAMESPACE),
        own => own,
    };
    field.ensure(
        is_namespace(namespace),
        "use at most 63 lowercase letters, digits, '-' and '_', without '-' at either end",
    )?;
    field.ensure(
        given.is_none_or(|given| given == namespace),
        format!("is {namespace}, but --namespace names another one; remove either"),
    )?;
    Ok((namespace_of(Some(namespace)).to_owned(), name))
}

#[cfg(test)]
mod tests;
