//! Looks for the kinds of policy that preceded `ClusterNetworkPolicy`, which Weft does not enforce.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::Result;
use kube::api::{ApiResource, GroupVersionKind, ListParams};
use kube::{Api, Client, ResourceExt as _};
use tokio::time::sleep;
use weft_api::Problem;
use weft_kube::unsupported;

use super::api_server::with_timeout;
use super::cluster_policies::{GROUP, PolicyObject, served_versions};
use super::error_log::ErrorLog;
use super::router::{Router, Source};
use super::watch_cache::is_missing;

const KINDS: [&str; 2] = ["AdminNetworkPolicy", "BaselineAdminNetworkPolicy"];
/// The only version that these kinds have had.
const VERSION: &str = "v1alpha1";
const INTERVAL: Duration = Duration::from_secs(30);

/// Reports such policies. Never returns.
pub(crate) async fn serve(client: Client, router: Router) -> Infallible {
    let mut error_log = ErrorLog::default();
    loop {
        match problems(&client).await {
            Ok(problems) => router.report(Source::AdminPolicies, problems).await,
            Err(error) => error_log.log(format!("cannot look for admin policies: {error:#}")),
        }
        sleep(INTERVAL).await;
    }
}

async fn problems(client: &Client) -> Result<Vec<Problem>> {
    let mut problems = Vec::new();
    let versions = with_timeout(served_versions(client)).await?;
    if !versions.iter().any(|version| version == VERSION) {
        return Ok(problems);
    }
    for kind in KINDS {
        let name = with_timeout(first_name(client, kind)).await?;
        problems.extend(name.map(|name| unsupported::admin_policy(kind, &name)));
    }
    Ok(problems)
}

/// Returns the name of one policy of this kind; `None` if there is none, or no CRD.
async fn first_name(client: &Client, kind: &str) -> kube::Result<Option<String>> {
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(GROUP, VERSION, kind));
    let api = Api::<PolicyObject>::all_with(client.clone(), &resource);
    match api.list(&ListParams::default().limit(1)).await {
        Err(error) if is_missing(&error) => Ok(None),
        list => Ok(list?.items.first().map(PolicyObject::name_any)),
    }
}
