//! Lists and watches `ClusterNetworkPolicy`, whose CRD may be installed, upgraded or removed at any
//! time.
//!
//! Any version that the API server serves is used. If a policy of a later version has parts that
//! Weft does not understand, they allow no traffic, and are reported.

use std::time::Duration;

use futures_util::future::{FutureExt as _, ready};
use futures_util::stream::{self, StreamExt as _};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::APIGroup;
use kube::api::{ApiResource, GetParams, GroupVersionKind, ListParams, Object};
use kube::runtime::watcher::Event;
use kube::{Api, Client};
use serde::de::IgnoredAny;
use serde_json::Value;
use tokio::sync::watch::Sender;
use tokio::time::{Instant, sleep, timeout};
use weft_kube::reflector::SILENCE_LIMIT;

use super::list_watch::{self, Events, Failure, Selection, Watches};
use super::watch_cache::is_missing;

pub(super) const GROUP: &str = "policy.networking.k8s.io";
/// The versions that Weft knows, the preferred one first. They have the same fields.
const VERSIONS: [&str; 2] = ["v1beta1", "v1alpha2"];
/// How often a missing CRD is looked for.
const INTERVAL: Duration = Duration::from_secs(20);
/// Retry interval after a failed search.
const RETRY: Duration = Duration::from_secs(2);

/// A `NetworkPolicy` or a `ClusterNetworkPolicy`.
pub(super) type PolicyObject = Object<Value, IgnoredAny>;

/// A version of the CRD that the API server serves, and the result of listing it.
struct Served {
    api: Api<PolicyObject>,
    policies: Vec<PolicyObject>,
}

/// Returns all policies; none without the CRD.
pub(super) async fn list(client: Client) -> kube::Result<Vec<PolicyObject>> {
    let served = find(client, ListParams::default()).await?;
    Ok(served.map(|served| served.policies).unwrap_or_default())
}

/// Watches the policies. When their version is no longer served, it looks for another.
pub(super) fn events(watches: Watches, renewed: Sender<Instant>) -> Events<PolicyObject> {
    let versions = stream::repeat(watches.client.clone()).then(|client| async {
        let search = find(client, ListParams::default().limit(1));
        Ok::<_, Failure>(timeout(SILENCE_LIMIT, search).await??)
    });
    let pause = |time| sleep(time).into_stream().filter_map(|()| ready(None));
    let events = versions.flat_map(move |served| match served {
        Ok(Some(served)) => {
            let selection = Selection {
                path: served.api.resource_url().to_owned(),
                ..Selection::default()
            };
            until_missing(list_watch::events(&watches, selection, renewed.clone()))
                .chain(pause(RETRY))
                .boxed()
        }
        Ok(None) => {
            // A missing CRD counts as an empty list, so that the cache becomes complete.
            renewed.send_replace(Instant::now());
            stream::iter([Ok(Event::Init), Ok(Event::InitDone)])
                .chain(pause(INTERVAL))
                .boxed()
        }
        Err(failure) => stream::iter([Err(failure)]).chain(pause(RETRY)).boxed(),
    });
    events.boxed()
}

/// Ends a watch after its first 404.
fn until_missing(events: Events<PolicyObject>) -> Events<PolicyObject> {
    let next = |events: Option<Events<PolicyObject>>| async move {
        let mut events = events?;
        let event = events.next().await?;
        let rest = (!event.as_ref().is_err_and(Failure::is_missing)).then_some(events);
        Some((event, rest))
    };
    stream::unfold(Some(events), next).boxed()
}

/// Lists the policies in the best version that is served.
async fn find(client: Client, params: ListParams) -> kube::Result<Option<Served>> {
    // Discovery may lag behind a new CRD, so the known versions are asked for directly.
    let known = VERSIONS.map(str::to_owned).into();
    if let Some(served) = first_served(&client, known, &params).await? {
        return Ok(Some(served));
    }

    first_served(&client, served_versions(&client).await?, &params).await
}

/// Returns the versions of [`GROUP`] that the API server announces.
pub(super) async fn served_versions(client: &Client) -> kube::Result<Vec<String>> {
    let discovery = kube::core::Request::new("/apis")
        .get(GROUP, &GetParams::default())
        .map_err(kube::Error::BuildRequest)?;
    let group = match client.request::<APIGroup>(discovery).await {
        Err(error) if is_missing(&error) => return Ok(Vec::new()),
        group => group?,
    };
    let discovered = group.versions.into_iter().map(|served| served.version);
    Ok(discovered.collect())
}

async fn first_served(
    client: &Client,
    versions: Vec<String>,
    params: &ListParams,
) -> kube::Result<Option<Served>> {
    for version in versions {
        let kind = GroupVersionKind::gvk(GROUP, &version, "ClusterNetworkPolicy");
        let resource = ApiResource::from_gvk_with_plural(&kind, "clusternetworkpolicies");
        let api = Api::<PolicyObject>::all_with(client.clone(), &resource);
        let policies = match api.list(params).await {
            Err(error) if is_missing(&error) => continue,
            list => list?.items,
        };
        return Ok(Some(Served { api, policies }));
    }
    Ok(None)
}
