//! The commands that change cluster-wide state. They need an admin.

use std::path::PathBuf;

use clap::{Args as Group, Subcommand};
use weft_gossip::TokenId;
use weft_router::entries::arguments::{FullName, NamedPort, VipOrHost, VipPort};

use crate::value::{ContainerName, Lifetime};

/// The flag with which a member runs the command of an admin.
#[derive(Debug, Group)]
pub(crate) struct Signing {
    /// Cluster secret for this one command, on a host that is no admin; '-' for stdin
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
}

#[derive(Debug, Group)]
pub(crate) struct NewToken {
    /// How long the token admits hosts, such as 10m or 7d. A host that has joined stays [default:
    /// 1h]
    #[arg(long, value_name = "DURATION")]
    pub ttl: Option<Lifetime>,
    /// Admit any number of hosts, not just one
    #[arg(long)]
    pub reusable: bool,
    /// Hand over the cluster secret too, which cannot be taken back
    #[arg(long)]
    pub admin: bool,
    #[command(flatten)]
    pub signing: Signing,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// List the open tokens, and which hosts have joined with a token
    List,
    /// Close a token; the hosts that have joined with it stay
    Revoke {
        /// The ID that 'weft token list' shows
        #[arg(value_name = "ID")]
        id: TokenId,
        #[command(flatten)]
        signing: Signing,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum EntriesCommand {
    /// Sign the entries again, and free the room of deleted ones
    Renew(Renew),
    /// End a conflict by keeping one entry as it is in force
    Keep {
        /// The entry that 'weft status' names, such as policy/default/web
        #[arg(value_name = "ENTRY")]
        name: String,
        #[command(flatten)]
        signing: Signing,
    },
}

#[derive(Debug, Group)]
pub(crate) struct Renew {
    #[command(flatten)]
    pub signing: Signing,
    /// Discard this entry (policy/shop/web) or all of one kind (policy)
    #[arg(long, value_name = "ENTRY")]
    pub without: Vec<String>,
    /// Renew even if a peer is unreachable; its changes may be lost
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum PolicyCommand {
    /// Add or update the policies of a file, cluster-wide
    Apply {
        /// Kubernetes NetworkPolicy objects in YAML or JSON, or a directory; '-' for stdin
        #[arg(value_name = "FILE", required = true)]
        files: Vec<PathBuf>,
        /// Namespace for the policies that name none [default: default]
        #[arg(short, long, value_name = "NAMESPACE")]
        namespace: Option<ContainerName>,
        /// Delete all other policies in the namespaces of the files
        #[arg(long)]
        prune: bool,
        #[command(flatten)]
        signing: Signing,
        /// Ignored; accepted for compatibility with 'kubectl apply -f'
        #[arg(short, long, hide = true, overrides_with = "filename")]
        filename: bool,
    },
    /// Remove policies, cluster-wide
    Remove {
        /// Policies as 'weft policy show' lists them, such as web or shop/web
        #[arg(value_name = "[NAMESPACE/]NAME", required_unless_present = "all")]
        names: Vec<String>,
        /// Remove every policy of the cluster, or of --namespace
        #[arg(long, conflicts_with = "names")]
        all: bool,
        /// Namespace of the policies
        #[arg(short, long, value_name = "NAMESPACE")]
        namespace: Option<ContainerName>,
        #[command(flatten)]
        signing: Signing,
    },
    /// Print the applied policies as YAML that 'apply' takes back
    Export,
    /// List all policies and the containers they select
    Show,
    /// Check whether a connection is allowed, or which policy denies it
    Test {
        /// Source: container name or ID, NAMESPACE/POD, or IP address
        #[arg(value_name = "FROM")]
        from: String,
        /// Destination, in the same forms; VIPs and published ports are followed
        #[arg(value_name = "TO")]
        to: String,
        /// Port and protocol, such as 80, 53/udp or icmp
        #[arg(value_name = "PORT")]
        port: String,
    },
    /// List recently denied connections on all hosts
    Drops,
}

#[derive(Debug, Group)]
pub(crate) struct Apply {
    /// Files as 'weft export' prints them, policies, or directories of these; '-' for stdin
    #[arg(value_name = "FILE", required = true)]
    pub files: Vec<PathBuf>,
    /// Delete all ports, egress, names, routes and policies that the files lack
    #[arg(long)]
    pub prune: bool,
    /// Validate the files and print the changes, but make none
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub signing: Signing,
    /// Ignored; accepted for compatibility with 'kubectl apply -f'
    #[arg(short, long, hide = true, overrides_with = "filename")]
    pub filename: bool,
}

#[derive(Debug, Group)]
pub(crate) struct Publish {
    /// A host or a VIP (an unused address in the hosts' LAN), and a port or range, such as vps:25,
    /// vps:5000-5010/udp or 192.0.2.50:443. Omit to list published services
    #[arg(value_name = "ADDRESS:PORT[/udp]")]
    pub at: Option<VipPort>,
    /// Backend container name and first port, such as web:8443, or web.shop:8443 in a namespace
    #[arg(value_name = "NAME:PORT")]
    pub to: Option<NamedPort>,
    /// Use only the backends on the VIP's owner
    #[arg(long, requires = "to", conflicts_with = "remove")]
    pub local: bool,
    /// Remove the published service
    #[arg(long, requires = "at")]
    pub remove: bool,
    #[command(flatten)]
    pub signing: Signing,
}

#[derive(Debug, Group)]
pub(crate) struct Egress {
    /// Container name, such as web, or web.shop in a namespace. Omit to list egress IPs
    #[arg(value_name = "NAME")]
    pub name: Option<FullName>,
    /// A host, whose own address is used, or an egress IP: an unused address in the hosts' LAN
    #[arg(value_name = "ADDRESS")]
    pub address: Option<VipOrHost>,
    /// Remove the egress IP
    #[arg(long, requires = "name")]
    pub remove: bool,
    #[command(flatten)]
    pub signing: Signing,
}

#[derive(Debug, Group)]
pub(crate) struct Name {
    /// A name such as nas, or a wildcard such as '*.apps.example'. Omit to list the names
    #[arg(value_name = "NAME", value_parser = weft_api::machine_name)]
    pub name: Option<String>,
    /// Its IPv4 or IPv6 addresses, which replace any earlier ones
    #[arg(value_name = "ADDRESS")]
    pub addresses: Vec<std::net::IpAddr>,
    /// Remove the name
    #[arg(long, requires = "name", conflicts_with = "addresses")]
    pub remove: bool,
    #[command(flatten)]
    pub signing: Signing,
}

#[derive(Debug, Group)]
pub(crate) struct Route {
    /// A subnet in the host's --routed-subnets. Omit to list the routes in use
    #[arg(value_name = "CIDR", requires = "peer")]
    pub subnet: Option<ipnet::IpNet>,
    /// The host that may announce it: its nickname or its peer name
    #[arg(value_name = "PEER")]
    pub peer: Option<String>,
    /// Withdraw the route, also that of an admin or of a host that is gone
    #[arg(long, requires = "subnet")]
    pub remove: bool,
    #[command(flatten)]
    pub signing: Signing,
}
