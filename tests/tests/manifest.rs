//! The manifest of `examples/daemonset`: the rights it asks for, and that the Helm chart and the kustomize base, which are
//! made of it, say the same.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

fn folder() -> PathBuf {
    PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/daemonset"))
}

fn text(file: &str) -> Result<String> {
    std::fs::read_to_string(folder().join(file)).with_context(|| file.to_owned())
}

fn documents(yaml: &str) -> Result<Vec<Value>> {
    Ok(serde_saphyr::from_multiple(yaml)?)
}

fn find<'a>(documents: &'a [Value], kind: &str) -> Result<&'a Value> {
    documents.iter().find(|document| document["kind"] == kind).with_context(|| format!("no {kind}"))
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// All containers of the DaemonSet in a file, with the fields of its pod.
fn pod(file: &str) -> Result<(Value, Vec<Value>)> {
    let pod = find(&documents(&text(file)?)?, "DaemonSet")?["spec"]["template"]["spec"].clone();
    let containers = list(&pod["initContainers"]).iter().chain(list(&pod["containers"])).cloned().collect();
    Ok((pod, containers))
}

#[test]
fn the_api_server_is_asked_for_nodes_and_for_what_policies_need() -> Result<()> {
    let documents = documents(&text("weft.yaml")?)?;
    let rules = json!([
        {"apiGroups": [""], "resources": ["nodes", "pods", "namespaces"], "verbs": ["list", "watch"]},
        {"apiGroups": ["networking.k8s.io"], "resources": ["networkpolicies"], "verbs": ["list", "watch"]},
        {"apiGroups": ["policy.networking.k8s.io"], "resources": ["clusternetworkpolicies"], "verbs": ["list", "watch"]},
        {"apiGroups": [""], "resources": ["nodes/status"], "verbs": ["patch"]},
    ]);
    ensure!(find(&documents, "ClusterRole")?["rules"] == rules);
    let (pod, containers) = pod("weft.yaml")?;
    ensure!(pod["automountServiceAccountToken"] == false);
    let mounts = |container: &&Value, volume: &str| {
        list(&container["volumeMounts"]).iter().any(|mount| mount["name"] == volume)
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
        ensure!(pod["securityContext"]["seccompProfile"]["type"] == "RuntimeDefault", "{file}");
        for container in &containers {
            let (name, context) = (&container["name"], &container["securityContext"]);
            let added: &[&str] =
                if name == "weft" || name == "reset" { &["NET_ADMIN", "NET_RAW"] } else { &[] };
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
fn the_uninstaller_takes_the_place_of_the_routers() -> Result<()> {
    let [routers, uninstaller] = ["weft.yaml", "uninstall.yaml"].map(|file| documents(&text(file)?));
    let (routers, uninstaller) = (routers?, uninstaller?);
    let (routers, uninstaller) = (find(&routers, "DaemonSet")?, find(&uninstaller, "DaemonSet")?);
    for part in ["/metadata", "/spec/selector", "/spec/template/metadata", "/spec/template/spec/tolerations"]
    {
        ensure!(
            routers.pointer(part).is_some() && routers.pointer(part) == uninstaller.pointer(part),
            "{part}"
        );
    }
    Ok(())
}

#[test]
fn the_values_of_the_chart_are_those_of_the_manifest() -> Result<()> {
    let manifest = text("weft.yaml")?;
    let values: Value = serde_saphyr::from_str(&text("values.yaml")?)?;
    ensure!(find(&documents(&manifest)?, "ConfigMap")?["data"] == values["settings"]);
    let (_, containers) = pod("weft.yaml")?;
    ensure!(containers.iter().all(|container| container["image"] == values["image"]));
    // What the template replaces must be there.
    let template = text("templates/weft.yaml")?;
    ensure!(template.contains(values["image"].as_str().unwrap_or_default()) && template.contains("^data:"));
    ensure!(manifest.matches("\ndata:\n  ").count() == 1);
    Ok(())
}

#[test]
fn no_router_starts_without_the_secret_unless_the_setting_is_taken_out() -> Result<()> {
    let documents = documents(&text("weft.yaml")?)?;
    let file = find(&documents, "ConfigMap")?["data"]["WEFT_SECRET_FILE"].clone();
    let (pod, containers) = pod("weft.yaml")?;
    let volume =
        list(&pod["volumes"]).iter().find(|volume| volume["name"] == "secret").context("no volume")?;
    ensure!(volume["secret"]["secretName"] == "weft" && volume["secret"]["optional"] != true, "{volume}");
    let router = containers.iter().find(|container| container["name"] == "weft").context("no router")?;
    let mount = list(&router["volumeMounts"]).iter().find(|mount| mount["name"] == "secret");
    let folder = mount.and_then(|mount| mount["mountPath"].as_str()).context("it is not mounted")?;
    ensure!(file == format!("{folder}/secret"), "{file} is not in {folder}");
    Ok(())
}

#[test]
fn the_bill_of_materials_names_every_crate_and_the_libraries_that_no_scanner_finds() -> Result<()> {
    // This is the list that `static.sh` leaves beside the programs.
    let programs = env!("CARGO_TARGET_TMPDIR");
    let libraries = "libpcap v1.10.3-1|BSD-3-Clause|deb/debian\nglibc v2.36-9|LGPL-2.1-or-later|deb/debian\n";
    std::fs::write(format!("{programs}/libraries"), libraries)?;
    let setting = format!("PROGRAMS={programs}");
    let command = [&setting, "../../packages/sbom.sh", "weft-router", "weft-cni", "weft-kube"];
    let printed = printed("env", &command)?.context("no env")?;
    let document: Value = serde_json::from_str(&printed)?;
    let components = list(&document["components"]);
    for name in ["weft-router", "weft-cni", "weft-kube", "ring", "snow", "quinn", "libpcap", "glibc"] {
        let component = components.iter().find(|component| component["name"] == name);
        let component = component.with_context(|| format!("{name} is missing"))?;
        ensure!(component["version"].as_str().is_some_and(|version| !version.is_empty()), "{component}");
    }
    let foreign = components.iter().filter(|component| {
        let name = component["name"].as_str().unwrap_or_default();
        !name.starts_with("weft-") && !["libpcap", "glibc"].contains(&name)
    });
    for component in foreign {
        let checksum = component["hashes"][0]["content"].as_str().unwrap_or_default();
        ensure!(checksum.len() == 64 && component["licenses"][0]["expression"].is_string(), "{component}");
    }
    Ok(())
}

/// What a program prints; none if it is not installed.
fn printed(program: &str, arguments: &[&str]) -> Result<Option<String>> {
    let output = match Command::new(program).args(arguments).current_dir(folder()).output() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        output => output?,
    };
    ensure!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(Some(String::from_utf8(output.stdout)?))
}

/// Helm and kustomize render exactly the manifest. This part needs those programs; the tests above do not.
#[test]
fn helm_and_kustomize_render_the_manifest_where_they_are_installed() -> Result<()> {
    let sorted = |yaml: &str| -> Result<BTreeSet<String>> {
        Ok(documents(yaml)?.iter().filter(|document| !document.is_null()).map(Value::to_string).collect())
    };
    let manifest = sorted(&text("weft.yaml")?)?;
    let chart = ["template", "weft", ".", "--kube-version=1.30.0"];
    if let Some(rendered) = printed("helm", &chart)? {
        ensure!(sorted(&rendered)? == manifest, "helm renders\n{rendered}");
        let changed =
            [&chart[..], &["--set", "image=x:1,settings.WEFT_MTU=1400,settings.WEFT_SECRET_FILE=null"]];
        let changed = printed("helm", &changed.concat())?.unwrap_or_default();
        let data = json!({"WEFT_MTU": "1400", "WEFT_RANGE": "10.32.0.0/12"});
        ensure!(
            find(&documents(&changed)?, "ConfigMap")?["data"] == data && !changed.contains("weft.invalid")
        );
        let old = printed("helm", &["template", "weft", ".", "--kube-version=1.29.0"])?.unwrap_or_default();
        ensure!(old.contains("kind: DaemonSet") && !old.contains("kind: ValidatingAdmissionPolicy"), "{old}");
    }
    for (program, arguments) in [("kustomize", ["build", "."]), ("kubectl", ["kustomize", "."])] {
        if let Some(rendered) = printed(program, &arguments)? {
            ensure!(sorted(&rendered)? == manifest, "{program} renders\n{rendered}");
        }
    }
    Ok(())
}
