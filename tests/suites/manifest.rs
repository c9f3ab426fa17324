//! The privileges that the manifest of `examples/daemonset` requests. `tests/kubernetes` runs it
//! and the Helm chart on a real cluster.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

fn dir() -> PathBuf {
    PathBuf::from(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../examples/daemonset"
    ))
}

fn text(file: &str) -> Result<String> {
    std::fs::read_to_string(dir().join(file)).with_context(|| file.to_owned())
}

fn documents(yaml: &str) -> Result<Vec<Value>> {
    Ok(serde_saphyr::from_multiple(yaml)?)
}

fn find<'a>(documents: &'a [Value], kind: &str) -> Result<&'a Value> {
    documents
        .iter()
        .find(|document| document["kind"] == kind)
        .with_context(|| format!("no {kind}"))
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// All containers of the DaemonSet in a file, with the fields of its pod.
fn pod(file: &str) -> Result<(Value, Vec<Value>)> {
    let pod = find(&documents(&text(file)?)?, "DaemonSet")?["spec"]["template"]["spec"].clone();
    let containers = list(&pod["initContainers"])
        .iter()
        .chain(list(&pod["containers"]))
        .cloned()
        .collect();
    Ok((pod, containers))
}

#[test]
fn the_api_server_is_asked_only_for_what_nodes_policies_and_services_need() -> Result<()> {
    let documents = documents(&text("weft.yaml")?)?;
    let rules = json!([
        {
            "apiGroups": [""],
            "resources": ["nodes", "pods", "namespaces"],
            "verbs": ["list", "watch"],
        },
        {
            "apiGroups": ["networking.k8s.io"],
            "resources": ["networkpolicies"],
            "verbs": ["list", "watch"],
        },
        {
            "apiGroups": ["policy.networking.k8s.io"],
            "resources": ["clusternetworkpolicies"],
            "verbs": ["list", "watch"],
        },
        {"apiGroups": [""], "resources": ["nodes/status"], "verbs": ["patch"]},
        {"apiGroups": ["networking.k8s.io"], "resources": ["servicecidrs"], "verbs": ["list"]},
        {
            "apiGroups": [""],
            "resources": ["services"],
            "resourceNames": ["kubernetes"],
            "verbs": ["get"],
        },
        {"apiGroups": [""], "resources": ["services"], "verbs": ["list", "watch"]},
        {
            "apiGroups": ["discovery.k8s.io"],
            "resources": ["endpointslices"],
            "verbs": ["list", "watch"],
        },
        {"apiGroups": [""], "resources": ["services/status"], "verbs": ["patch"]},
        {
            "apiGroups": ["policy.networking.k8s.io"],
            "resources": ["adminnetworkpolicies", "baselineadminnetworkpolicies"],
            "verbs": ["list"],
        },
    ]);
    ensure!(find(&documents, "ClusterRole")?["rules"] == rules);
    let rules = json!([
        {
            "apiGroups": [""],
            "resources": ["configmaps"],
            "resourceNames": ["weft-cluster", "weft-range"],
            "verbs": ["get", "create", "patch"],
        },
        {"apiGroups": [""], "resources": ["pods/status"], "verbs": ["patch"]},
    ]);
    ensure!(find(&documents, "Role")?["rules"] == rules);
    let (pod, containers) = pod("weft.yaml")?;
    ensure!(pod["automountServiceAccountToken"] == false);
    let mounts = |container: &&Value, volume: &str| {
        list(&container["volumeMounts"])
            .iter()
            .any(|mount| mount["name"] == volume)
    };
    let with = |volume: &str| -> Vec<&Value> {
        containers
            .iter()
            .filter(|container| mounts(container, volume))
            .map(|container| &container["name"])
            .collect()
    };
    ensure!(with("api") == ["kube"] && with("secret") == ["weft"] && with("dbus") == ["plugin"]);
    Ok(())
}

#[test]
fn no_container_has_more_privileges_than_its_work_takes() -> Result<()> {
    for file in ["weft.yaml", "uninstall.yaml"] {
        let (pod, containers) = pod(file)?;
        ensure!(pod["hostPID"] != true && pod["hostIPC"] != true, "{file}");
        ensure!(
            pod["securityContext"]["seccompProfile"]["type"] == "RuntimeDefault",
            "{file}"
        );
        ensure!(
            pod["securityContext"]["seLinuxOptions"]["type"] == "spc_t",
            "{file}"
        );
        for container in &containers {
            let (name, context) = (&container["name"], &container["securityContext"]);
            let added: &[&str] = if name == "weft" {
                &["NET_ADMIN", "NET_RAW", "SYS_NICE", "BPF", "PERFMON"]
            } else if name == "reset" {
                &["NET_ADMIN", "NET_RAW"]
            } else if name == "plugin" || name == "kube" {
                &["DAC_OVERRIDE"]
            } else {
                &[]
            };
            let right = context["privileged"] == false
                && context["allowPrivilegeEscalation"] == false
                && context["readOnlyRootFilesystem"] == true
                && context["capabilities"]["drop"] == json!(["ALL"])
                && list(&context["capabilities"]["add"]) == added;
            ensure!(right, "{file}: {name} has {context}");
        }
    }
    Ok(())
}

#[test]
fn the_router_requests_cpu_for_the_data_plane_and_has_no_limit() -> Result<()> {
    let (_, containers) = pod("weft.yaml")?;
    let router = containers
        .iter()
        .find(|container| container["name"] == "weft")
        .context("no router")?;
    let resources = &router["resources"];
    ensure!(
        resources["requests"]["cpu"] == "250m" && resources["limits"].is_null(),
        "{resources}"
    );
    Ok(())
}

#[test]
fn the_uninstaller_takes_the_place_of_the_routers() -> Result<()> {
    let [routers, uninstaller] =
        ["weft.yaml", "uninstall.yaml"].map(|file| documents(&text(file)?));
    let (routers, uninstaller) = (routers?, uninstaller?);
    let (routers, uninstaller) = (
        find(&routers, "DaemonSet")?,
        find(&uninstaller, "DaemonSet")?,
    );
    for part in [
        "/metadata",
        "/spec/selector",
        "/spec/template/metadata",
        "/spec/template/spec/tolerations",
    ] {
        ensure!(
            routers.pointer(part).is_some() && routers.pointer(part) == uninstaller.pointer(part),
            "{part}"
        );
    }
    Ok(())
}

#[test]
fn no_router_starts_without_the_secret_unless_the_setting_says_none() -> Result<()> {
    let (pod, containers) = pod("weft.yaml")?;
    let volume = list(&pod["volumes"])
        .iter()
        .find(|volume| volume["name"] == "secret")
        .context("no volume")?;
    ensure!(
        volume["secret"]["secretName"] == "weft" && volume["secret"]["optional"] != true,
        "{volume}"
    );
    let router = containers
        .iter()
        .find(|container| container["name"] == "weft")
        .context("no router")?;
    let mount = list(&router["volumeMounts"])
        .iter()
        .find(|mount| mount["name"] == "secret");
    let dir = mount
        .and_then(|mount| mount["mountPath"].as_str())
        .context("it is not mounted")?;
    let setting = list(&router["env"])
        .iter()
        .find(|variable| variable["name"] == "WEFT_SECRET_FILE");
    let file = setting.context("the setting is missing")?["value"].clone();
    ensure!(file == format!("{dir}/secret"), "{file} is not in {dir}");
    Ok(())
}

#[test]
fn the_bill_of_materials_names_every_crate_and_the_libraries_that_no_scanner_finds() -> Result<()> {
    // This is the list that `static.sh` writes beside the binaries.
    let programs = env!("CARGO_TARGET_TMPDIR");
    let libraries =
        "libpcap v1.10.3-1|BSD-3-Clause|deb/debian\nglibc v2.36-9|LGPL-2.1-or-later|deb/debian\n";
    std::fs::write(format!("{programs}/libraries"), libraries)?;
    let mut command = Command::new(dir().join("../../packages/sbom.sh"));
    let output = command
        .env("PROGRAMS", programs)
        .args(["weft-cli", "weft-cni", "weft-kube"])
        .output()?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let document: Value = serde_json::from_slice(&output.stdout)?;
    let components = list(&document["components"]);
    for name in [
        "weft-router",
        "weft-cni",
        "weft-kube",
        "ring",
        "snow",
        "quinn",
        "libpcap",
        "glibc",
    ] {
        let component = components
            .iter()
            .find(|component| component["name"] == name);
        let component = component.with_context(|| format!("{name} is missing"))?;
        ensure!(
            component["version"]
                .as_str()
                .is_some_and(|version| !version.is_empty()),
            "{component}"
        );
    }
    let foreign = components.iter().filter(|component| {
        let name = component["name"].as_str().unwrap_or_default();
        !name.starts_with("weft-") && !["libpcap", "glibc"].contains(&name)
    });
    for component in foreign {
        let checksum = component["hashes"][0]["content"]
            .as_str()
            .unwrap_or_default();
        ensure!(
            checksum.len() == 64 && component["licenses"][0]["expression"].is_string(),
            "{component}"
        );
    }
    Ok(())
}
