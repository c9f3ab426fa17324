//! The local API between a router and the clients of another version. The documentation of
//! `weft-api` has the rules.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, from_value, json, to_value};
use weft_api::{
    Answer, ApiError, AttachmentState, Code, ConnectionState, Datapath, DialError, Direction,
    DropReason, ErrorCode, IpamState, Request, Response, SentPolicies, Settlement, Severity,
    Transport,
};

fn documents(name: &str) -> Result<Vec<Value>> {
    let lines = super::lines("api", name)?;
    lines
        .iter()
        .map(|line| serde_json::from_str(line).context(line.clone()))
        .collect()
}

/// Verbs and values that no released program sends. The golden files have them, but Weft does not.
const RETIRED: [&str; 2] = ["set_policies", "unknown-egress-client"];

fn is_current(name: &Value) -> bool {
    RETIRED.iter().all(|retired| name != retired)
}

fn requests() -> Result<Vec<Value>> {
    let mut requests = documents("requests.jsonl")?;
    requests.retain(|request| is_current(&request["verb"]));
    Ok(requests)
}

/// Returns the JSON pointer and the value of the document and of everything in it.
fn nodes(document: &Value) -> Vec<(String, &Value)> {
    let fields = document
        .as_object()
        .into_iter()
        .flatten()
        .map(|(key, value)| (key.replace('/', "~1"), value));
    let items = document
        .as_array()
        .into_iter()
        .flatten()
        .enumerate()
        .map(|(at, value)| (at.to_string(), value));
    let mut all = vec![(String::new(), document)];
    for (step, child) in fields.chain(items) {
        all.extend(
            nodes(child)
                .into_iter()
                .map(|(rest, value)| (format!("/{step}{rest}"), value)),
        );
    }
    all
}

#[test]
fn golden_requests_are_read_and_a_client_adds_no_field_that_it_does_not_use() -> Result<()> {
    for golden in requests()? {
        let request: Request = from_value(golden.clone()).with_context(|| golden.to_string())?;
        let written = to_value(request)?;
        ensure!(
            written == golden,
            "an older router would refuse or misread {written}, which was {golden}"
        );
    }
    Ok(())
}

#[test]
fn the_golden_policies_of_every_request_are_read() -> Result<()> {
    let golden = documents("requests.jsonl")?;
    for policies in golden.iter().filter_map(|one| one.get("policies")) {
        from_value::<Option<weft_policy::Policies>>(policies.clone())?;
    }
    Ok(())
}

#[test]
fn every_verb_has_a_golden_request() -> Result<()> {
    let golden = requests()?;
    // serde lists the variants only in this error.
    let error = from_value::<Request>(json!({"verb": "?"}))
        .err()
        .context("an unknown verb is read")?
        .to_string();
    let verbs: Vec<_> = error.split('`').skip(3).step_by(2).collect();
    ensure!(verbs.contains(&"status"), "{error}");
    let missing: Vec<_> = verbs
        .iter()
        .filter(|verb| golden.iter().all(|one| one["verb"] != **verb))
        .collect();
    ensure!(
        missing.is_empty(),
        "add these to api/requests.jsonl: {missing:?}"
    );
    Ok(())
}

#[test]
fn an_unknown_field_anywhere_in_a_request_is_refused_unless_it_is_only_displayed() -> Result<()> {
    for golden in requests()? {
        if let Request::UpdatePolicies(update) = from_value(golden.clone())? {
            let is_unreadable = matches!(update.policies, Some(SentPolicies::Unreadable(_)));
            ensure!(!is_unreadable, "{golden}");
        }
        for (pointer, _) in nodes(&golden)
            .into_iter()
            .filter(|(_, value)| value.is_object())
        {
            let is_map = ["/labels", "/fixed", "/ports", "/namespaces"].contains(&pointer.as_str())
                || pointer == "/listing/labels";
            if is_map {
                continue;
            }
            let is_displayed = golden["verb"] == "docker_heartbeat"
                || pointer == "/pod"
                || pointer.starts_with("/problems");
            let mut later = golden.clone();
            later.pointer_mut(&pointer).context("it was listed")?["later"] = json!(true);
            match from_value::<Request>(later.clone()) {
                // The router refuses these itself, so that it can report them.
                Ok(Request::UpdatePolicies(update))
                    if matches!(update.policies, Some(SentPolicies::Unreadable(_))) => {}
                Ok(_) => ensure!(is_displayed, "the field is ignored: {later}"),
                Err(error) => {
                    ensure!(
                        !is_displayed && error.to_string().contains("`later`"),
                        "{later}: {error}"
                    )
                }
            }
        }
    }
    Ok(())
}

#[test]
fn golden_responses_are_read_and_written_without_loss() -> Result<()> {
    for golden in documents("responses.jsonl")? {
        let answer: Answer = from_value(golden.clone()).with_context(|| golden.to_string())?;
        let written = to_value(answer)?;
        for (pointer, value) in nodes(&golden)
            .into_iter()
            .filter(|(_, one)| !one.is_object() && !one.is_array())
        {
            ensure!(
                written.pointer(&pointer) == Some(value),
                "{pointer} is lost: {written}"
            );
        }
    }
    Ok(())
}

#[test]
fn golden_enum_values_keep_their_names() -> Result<()> {
    for golden in documents("enums.jsonl")? {
        let listed = golden["values"].as_array().context("no values")?;
        let current = Value::from_iter(listed.iter().filter(|one| is_current(one)).cloned());
        let values = current.clone();
        let written = match golden["enum"].as_str().unwrap_or_default() {
            "attachment-state" => to_value(from_value::<Vec<AttachmentState>>(values)?),
            "code" => to_value(from_value::<Vec<Code>>(values)?),
            "connection-state" => to_value(from_value::<Vec<ConnectionState>>(values)?),
            "datapath" => to_value(from_value::<Vec<Datapath>>(values)?),
            "dial-error" => to_value(from_value::<Vec<DialError>>(values)?),
            "direction" => to_value(from_value::<Vec<Direction>>(values)?),
            "drop-reason" => to_value(from_value::<Vec<DropReason>>(values)?),
            "error-code" => to_value(from_value::<Vec<ErrorCode>>(values)?),
            "ipam-state" => to_value(from_value::<Vec<IpamState>>(values)?),
            "settlement" => to_value(from_value::<Vec<Settlement>>(values)?),
            "severity" => to_value(from_value::<Vec<Severity>>(values)?),
            "transport" => to_value(from_value::<Vec<Transport>>(values)?),
            other => anyhow::bail!("no enum is called {other}"),
        }?;
        ensure!(written == current, "{golden} is now {written}");
    }
    Ok(())
}

#[test]
fn a_status_of_a_later_version_is_read_whichever_value_or_field_is_new() -> Result<()> {
    let responses = documents("responses.jsonl")?;
    let golden = responses
        .iter()
        .find(|one| one["done"]["kind"] == "status")
        .context("no status")?;
    let mut later = golden.clone();
    let status = &mut later["done"]["body"];
    for (pointer, value) in nodes(&golden["done"]["body"]) {
        let node = status.pointer_mut(&pointer).context("it was listed")?;
        let before_prefix = value.as_str().and_then(|text| text.split('/').next());
        if before_prefix.is_some_and(|text| text.parse::<std::net::IpAddr>().is_err()) {
            *node = json!("later");
        } else if value.is_object() && pointer != "/drops" {
            node["later"] = json!("later");
        }
    }
    let Answer::Done(Response::Status(status)) = from_value(later)? else {
        anyhow::bail!("not a status")
    };
    ensure!(status.problems[0].code == Code::Unknown && status.problems[0].is_error());
    ensure!(status.peers[0].datapath == Some(Datapath::Unknown) && !Datapath::Unknown.is_kernel());

    let refused: Answer = from_value(json!({"refused": {"code": "later", "message": "why"}}))?;
    ensure!(refused == Answer::Refused(ApiError::failed("why")));
    Ok(())
}
