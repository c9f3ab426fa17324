//! The caches of the node `a`, against a scripted API server with one pod each on `a` and `b`.

use kube::client::Body;
use serde_json::json;

use super::*;

/// Answers lists. Its watches have no events.
async fn api_server(request: hyper::Request<Body>) -> Result<hyper::Response<Body>, Infallible> {
    let query = request.uri().query().unwrap_or_default();
    if query.contains("watch=true") {
        return std::future::pending().await;
    }
    let pod = |node| {
        let metadata = json!({"namespace": "shop", "name": node, "uid": node});
        json!({"metadata": metadata, "spec": {"nodeName": node}})
    };
    let items = match request.uri().path() {
        "/api/v1/pods" if query.contains("fieldSelector=spec.nodeName%3Da") => vec![pod("a")],
        "/api/v1/pods" => vec![pod("a"), pod("b")],
        _ => Vec::new(),
    };
    let list = json!({"metadata": {"resourceVersion": "1"}, "items": items});
    Ok(hyper::Response::new(list.to_string().into_bytes().into()))
}

fn caches() -> Caches {
    let watches = Watches::new(Client::new(tower::service_fn(api_server), "default"));
    Caches::watch(&watches, "a".to_owned()).0
}

/// Waits until a push is possible, and returns the pods that it would know.
async fn pods(caches: &mut Caches, keeps_reservations: bool, updates: &mut Updates) -> Vec<String> {
    loop {
        caches.update_scope(keeps_reservations, updates);
        if let Some(cluster) = caches.cluster() {
            return cluster.pods.keys().cloned().collect();
        }
        caches.changed(updates).await.unwrap();
    }
}

#[tokio::test]
async fn the_first_policy_of_either_kind_is_pushed_only_with_the_pods_of_all_nodes() {
    for kind in [Kind::NetworkPolicy, Kind::ClusterNetworkPolicy] {
        let mut caches = caches();
        let mut updates = Updates::default();
        assert_eq!(pods(&mut caches, false, &mut updates).await, ["shop/a"]);
        updates.poll(&caches.cluster().unwrap(), BTreeSet::new());

        let cache = if kind == Kind::NetworkPolicy {
            &mut caches.policies
        } else {
            &mut caches.cluster_policies
        };
        let policy = Object {
            kind,
            namespace: "shop".into(),
            name: "one".into(),
            spec: json!({}),
        };
        cache.all = Some([(policy.full_name(), policy)].into());
        assert_eq!(
            pods(&mut caches, false, &mut updates).await,
            ["shop/a", "shop/b"]
        );

        let cluster = caches.cluster().unwrap();
        let update = updates.poll(&cluster, BTreeSet::new());
        assert!(update.since.is_none() && update.policies.is_some());
        assert_eq!(&*update.pods.updated[0].name, "shop/b");
        assert_eq!(updates.local_pods(&cluster).count(), 1);
    }
}

#[tokio::test]
async fn the_node_that_expires_static_ips_has_all_pods_without_a_policy() {
    assert_eq!(
        pods(&mut caches(), true, &mut Updates::default()).await,
        ["shop/a", "shop/b"]
    );
}
