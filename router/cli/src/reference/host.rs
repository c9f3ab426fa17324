//! The reference page about the packet path, from [`weft_fastpath::pipeline`].

use weft_fastpath::BridgeName;
use weft_fastpath::pipeline::{
    ANNOUNCER_LABELS, BASE_CHAINS, BaseChain, LABELS, MARKS, NATIVE_PRIORITY, PRIORITY_ARRIVED,
    ROUTING_RULES, VERDICT_MARKS,
};

pub(super) fn page() -> String {
    let chains: String = BASE_CHAINS.iter().map(chain).collect();
    let rules = rows(ROUTING_RULES, u32::to_string);
    let marks = rows(MARKS, |mark| format!("`{mark:#x}`"));
    let labels = rows(LABELS, |label| label.0.to_string());
    format!(
        "
A host has only the parts that its features need. `weft reset` removes them. The names are those for
the bridge `weft`.

## nftables

The base chains and their stages, in the order in which a packet meets them. The comment of each
jump names its stage. The kernel runs all `nat` chains of a hook together, at priority -100 or 100.

| Table | Hook | Type | Priority | Stage | What it does |
|---|---|---|--:|---|---|
{chains}
Native routing adds two `netdev` chains with priority {NATIVE_PRIORITY}: ingress on the NIC, and \
egress on the VXLAN
device. Where the `FORWARD` or `INPUT` chain of iptables would drop the bridge's traffic, \
Weft adds rules to it.

## Routing

The main table has routes for the container range, with metrics that begin with `0x76`: its two
halves lead to the bridge, and an `unreachable` route outlasts it. Routed subnets, egress IPs and a
secret add these rules:

| Priority | What it does |
|--:|---|
{rules}
Directly before a VPN's rule for all packets, one more leads the used parts of the range to the
bridge. With routed subnets, a NIC with a strict `rp_filter` gets `src_valid_mark`.
Outside Kubernetes, `send_redirects` is turned off for the bridge and for `all`.

## Packet marks

| Mark | Meaning |
|---|---|
{marks}
A frame for this host that has a mark already gets the bit `{PRIORITY_ARRIVED:#x}` in its priority \
instead.
The bridge's tc filter clears it, unless the router lacks `CAP_BPF`. Do not set it yourself.

## Conntrack

Policies cache their verdicts in the marks from `{VERDICT_MARKS:#x}` on, unless another \
program has set one.

| Label | Meaning |
|--:|---|
| below {ANNOUNCER_LABELS} | The announcer through which the connection came |
{labels}"
    )
}

fn chain(chain: &BaseChain) -> String {
    let table = chain.table.id(&BridgeName::default());
    let hook = format!("{:?}", chain.hook).to_lowercase();
    let mut base = format!(
        "| `{} {}` | {hook} | {} | {} |",
        table.family, table.name, chain.kind, chain.priority
    );
    let mut rows = Vec::new();
    for stage in chain.stages {
        rows.push(format!("{base} `{}` | {} |\n", stage.name, stage.summary));
        "| | | | |".clone_into(&mut base);
    }
    rows.concat()
}

fn rows<T>(numbers: &[(T, &str)], show: fn(&T) -> String) -> String {
    numbers
        .iter()
        .map(|(number, summary)| format!("| {} | {summary} |\n", show(number)))
        .collect()
}
