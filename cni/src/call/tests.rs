//! Valid and invalid environments and configurations.

use super::*;

fn good() -> Environment {
    Environment {
        name: "weft-net".into(),
        command: Some("ADD".into()),
        container: Some("c1".into()),
        netns: Some("/run/netns/c1".into()),
        ifname: Some("eth0".into()),
        args: None,
        path: None,
    }
}

#[test]
fn every_missing_variable_is_named_at_once() {
    let error = CniCall::parse(Verb::Add, &Environment::default()).unwrap_err();
    assert_eq!(error.code, 4);
    for name in ["CNI_CONTAINERID", "CNI_IFNAME", "CNI_NETNS"] {
        assert!(error.msg.contains(name), "{}", error.msg);
    }
    assert_eq!(Verb::parse(None).unwrap_err().code, 4);
    assert!(
        Verb::parse(Some("add"))
            .unwrap_err()
            .msg
            .contains("CNI_COMMAND")
    );
}

#[test]
fn del_needs_no_namespace_and_gc_needs_no_pod() {
    let environment = Environment {
        netns: None,
        ..good()
    };
    assert!(CniCall::parse(Verb::Del, &environment).is_ok());
    assert_eq!(
        CniCall::parse(Verb::Check, &environment).unwrap_err().code,
        4
    );
    assert!(CniCall::parse(Verb::Gc, &Environment::default()).is_ok());
    assert!(CniCall::parse(Verb::Status, &Environment::default()).is_ok());
}

#[test]
fn invalid_values_are_refused_with_the_name_of_the_variable() {
    let long = "x".repeat(300);
    for bad in [
        "../../x", ";rm -rf", "a/b", "-a", ".a", "ä", "a\nb", "a b", "", &long,
    ] {
        let environment = Environment {
            container: Some(bad.into()),
            ..good()
        };
        let error = CniCall::parse(Verb::Add, &environment).unwrap_err();
        assert!(
            error.code == 4 && error.msg.contains("CNI_CONTAINERID"),
            "{bad:?}: {}",
            error.msg
        );
    }
    for bad in [
        "a/b",
        "a:b",
        "a b",
        ".",
        "..",
        "sixteen-bytes-xx",
        "a\nb",
        "a%d",
        "",
    ] {
        let environment = Environment {
            ifname: Some(bad.into()),
            ..good()
        };
        let error = CniCall::parse(Verb::Del, &environment).unwrap_err();
        assert!(
            error.code == 4 && error.msg.contains("CNI_IFNAME"),
            "{bad:?}: {}",
            error.msg
        );
    }
    for bad in ["c1", "../netns", ""] {
        let environment = Environment {
            netns: Some(bad.into()),
            ..good()
        };
        let error = CniCall::parse(Verb::Add, &environment).unwrap_err();
        assert!(
            error.code == 4 && error.msg.contains("CNI_NETNS"),
            "{bad:?}: {}",
            error.msg
        );
    }
}

fn parse(text: &str) -> Result<NetConf, Error> {
    NetConf::parse(text.as_bytes())
}

#[test]
fn the_smallest_configuration_has_defaults_and_unknown_fields_pass() {
    let conf =
        parse(r#"{"name":"weft","type":"weft-net","future":{"x":[1]},"ipam":{"also":1}}"#).unwrap();
    assert_eq!(conf.socket(), "/run/weft/weft.sock");
    assert_eq!((conf.delegate(), conf.mtu()), (None, None));
    assert!(conf.addresses(&[]).is_empty() && conf.previous().unwrap().is_none());
    assert!(
        parse(r#"{"name":"weft","ipam":{"type":"weft-ipam"},"mtu":0}"#)
            .unwrap()
            .delegate()
            .is_none()
    );
}

#[test]
fn undecodable_is_code_6_and_invalid_is_code_7() {
    let deep = format!(
        "{{\"name\":\"n\",\"prevResult\":{}{}}}",
        "[".repeat(5000),
        "]".repeat(5000)
    );
    for bad in [
        "",
        "{",
        "[]",
        "7",
        r#"{"name":7}"#,
        r#"{"name":"n","name":"m"}"#,
        r#"{"name":"n","mtu":-1}"#,
        &deep,
    ] {
        assert_eq!(
            parse(bad).unwrap_err().code,
            6,
            "{}",
            &bad[..bad.len().min(40)]
        );
    }
    for bad in [
        "{}",
        r#"{"name":""}"#,
        r#"{"name":"../../x"}"#,
        r#"{"name":"n","ipam":{"type":"../host-local"}}"#,
        r#"{"name":"n","socket":"weft.sock"}"#,
    ] {
        assert_eq!(parse(bad).unwrap_err().code, 7, "{bad}");
    }
}

#[test]
fn runtime_config_takes_precedence_over_args() {
    let conf = parse(
        r#"{"name":"n","args":{"cni":{"ips":["10.0.0.2"],"mac":"02:00:00:00:00:02"}},
                "runtimeConfig":{"ips":["10.0.0.1/8"]}}"#,
    );
    let conf = conf.unwrap();
    assert_eq!(conf.addresses(&["10.0.0.3".into()]), ["10.0.0.1/8"]);
    assert_eq!(
        conf.mac(Some("02:00:00:00:00:03")).unwrap(),
        "02:00:00:00:00:02"
    );
    let conf = parse(r#"{"name":"n"}"#).unwrap();
    assert_eq!(conf.addresses(&["10.0.0.3".into()]), ["10.0.0.3"]);
}

#[test]
fn a_list_of_attachments_may_be_empty_but_not_missing() {
    let conf = |list: &str| parse(&format!(r#"{{"name":"n"{list}}}"#)).unwrap().valid();
    assert_eq!(conf("").unwrap_err().code, 7);
    assert!(
        conf(r#","cni.dev/valid-attachments":null"#)
            .unwrap()
            .is_empty()
    );
    assert!(
        conf(r#","cni.dev/valid-attachments":[]"#)
            .unwrap()
            .is_empty()
    );
    let one =
        conf(r#","cni.dev/valid-attachments":[{"containerID":"c","ifname":"eth0"}]"#).unwrap();
    assert_eq!(
        one,
        [CniName {
            container: "c".into(),
            ifname: "eth0".into()
        }]
    );
}
