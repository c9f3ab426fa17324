//! Hints for the command lines of Weave Net's `weave` script, which users bring along in their own
//! scripts.

use std::ffi::OsString;

use ipnet::Ipv4Net;

/// Weave's commands and flags that Weft lacks, as (parent command, space-separated words, hint).
pub(super) const WORDS: &[(&str, &str, &str)] = &[
    (
        "weft",
        "launch-router launch-dns create-bridge",
        "`weft launch` starts the router, with its bridge and DNS server",
    ),
    (
        "weft",
        "launch-proxy stop-proxy env proxy-env proxy-config",
        "Weft needs no Docker API proxy; use `docker run --network weft`",
    ),
    (
        "weft",
        "run",
        "`docker run --network weft` starts a container on the overlay, and `weft init` starts the \
         router",
    ),
    (
        "weft",
        "config",
        "Docker needs no proxy settings, only `docker run --network weft`; the router's config \
         file is /etc/weft/weft.toml",
    ),
    (
        "weft",
        "launch-plugin stop-plugin",
        "the Docker plugin is the service weft-docker; start and stop it with systemctl",
    ),
    (
        "weft",
        "stop-router stop-dns",
        "use `systemctl stop weft`; containers keep their addresses",
    ),
    (
        "weft",
        "dns-args",
        "leave it out: containers on Weft networks resolve each other without `--dns`",
    ),
    (
        "weft",
        "dns-remove",
        "a name ends with its container; `weft attach --name NAME NETNS` replaces a container's \
         names",
    ),
    (
        "weft",
        "attach-bridge detach-bridge",
        "`weft expose` connects this host, and --routed-subnets lets other networks in",
    ),
    (
        "weft",
        "bridge-type",
        "`weft status connections` shows the datapath to each peer",
    ),
    ("launch", "--ipalloc-range --iprange", "use --range"),
    ("launch", "--ipalloc-init", "use --init"),
    ("launch", "--init-peer-count", "use --init consensus=N"),
    (
        "launch",
        "--ipalloc-default-subnet",
        "containers get addresses from all of --range; give a Docker network a part of it with \
         --subnet",
    ),
    ("launch", "--host", "use --listen"),
    ("launch", "--no-fastdp", "use --no-fastpath"),
    ("launch", "--log-level", "use --log"),
    ("launch", "--db-prefix", "use --state-dir"),
    ("launch", "--metrics-addr --status-addr", "use --metrics"),
    (
        "launch",
        "--http-addr",
        "the API listens only on a unix socket; use --socket",
    ),
    (
        "launch",
        "--awsvpc",
        "use --native-routing INTERFACE, if the network passes container addresses",
    ),
    (
        "launch",
        "--no-restart",
        "leave it out: the router runs in the foreground, and never restarts itself",
    ),
    (
        "launch",
        "--conn-limit",
        "leave it out: a router connects to every peer of its site",
    ),
    (
        "launch",
        "--expect-npc",
        "leave it out: the router enforces network policies itself",
    ),
    (
        "launch",
        "--dns-domain --dns-listen-address --dns-ttl --dns-effective-listen-address",
        "leave it out: the router always serves NAME.weft.internal on 169.254.32.53, with a TTL of \
         0",
    ),
    (
        "launch",
        "--plugin --proxy -H --without-dns --no-default-ipalloc --no-rewrite-hosts \
         --rewrite-inspect --no-detect-tls --no-multicast-route --hostname-from-label \
         --hostname-match --hostname-replacement",
        "leave it out: Weft has no Docker API proxy, and its Docker plugin is the program \
         weft-docker",
    ),
    (
        "attach",
        "--without-dns --rewrite-hosts --no-multicast-route",
        "leave it out; --name sets the container's DNS name",
    ),
    (
        "expose",
        "--without-masquerade",
        "leave it out: external traffic is always masqueraded; `weft egress` sets its address",
    ),
    (
        "report",
        "-f --format",
        "the report is JSON; select from it with jq",
    ),
];

/// Returns an error message for the positional arguments of `weave attach`, `detach`, `expose` and
/// `hide`, which clap would misread.
pub(crate) fn misread_arguments(command: &str, arguments: &[OsString]) -> Option<String> {
    let words: Vec<&str> = arguments.iter().filter_map(|word| word.to_str()).collect();
    let mut pairs = words.iter().copied().zip(words.iter().copied().skip(1));
    // Weave's `expose -h NAME` gives the host a DNS name. Clap would print the help.
    if command == "expose"
        && let Some((_, name)) = pairs
            .clone()
            .find(|(flag, name)| *flag == "-h" && !name.starts_with('-'))
    {
        return Some(format!(
            "unexpected argument '-h {name}'; the host's DNS name is its nickname, so run \
             `weft expose` without it"
        ));
    }

    // Weave takes addresses as `CIDR`, `ip:CIDR` or `net:CIDR`.
    let has_prefix = |word: &str| word.starts_with("net:") || word.starts_with("ip:");
    let (_, word) = pairs.find(|(before, word)| {
        *before != "--address" && (has_prefix(word) || word.parse::<Ipv4Net>().is_ok())
    })?;
    let address = word.trim_start_matches("ip:");
    let hint = match command {
        "attach" | "expose" if word.starts_with("net:") => {
            "leave it out to get an address from the whole range; network policies keep \
             applications apart"
                .to_owned()
        }
        "attach" => format!("use `weft attach --address {address} NETNS`"),
        "expose" if has_prefix(word) => format!("use `weft expose {address}`"),
        "detach" | "hide" => format!("leave it out: `weft {command}` removes all addresses"),
        _ => return None,
    };
    Some(format!("unexpected argument '{word}'; {hint}"))
}

/// The error for a launch with `WEAVE_PASSWORD` set, but no Weft secret. The user expects
/// encryption, and would silently get none.
pub(crate) const PASSWORD_IGNORED: &str = "WEAVE_PASSWORD is set, but Weft does not read it and \
                                           would run unencrypted; pass a secret from `weft secret \
                                           generate` in --secret-file or WEFT_SECRET, or unset the \
                                           variable";
