//! The life of a pod: CNI ADD, traffic to a pod on another host, CHECK and DEL.

use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::cni::{Attachment, Holdings, addresses, conforms, network, runtime};
use weft_tests::traffic::wait_reaches;
use weft_tests::{host, scenario};

const VERSION: &str = "1.1.0";
const SOON: Duration = Duration::from_secs(10);

#[test]
fn pods_on_two_hosts_reach_each_other_until_they_are_deleted() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &[])?;
        let pods = [fabric.container("client")?, fabric.container("server")?];
        let [client, server] = pods
            .each_ref()
            .map(|pod| Attachment::new(pod.name(), pod.netns()));
        runtime(fabric, &hosts[0])?.add(&network(&hosts[0], VERSION)?, &client)?;

        let (runtime, network) = (runtime(fabric, &hosts[1])?, network(&hosts[1], VERSION)?);
        let result = runtime.add(&network, &server)?.result;
        conforms(VERSION, &result)?;
        wait_reaches(pods[0].netns(), addresses(&result)?[0].0, SOON)?;
        runtime.check(&network, &server)?;

        let before = Holdings::of(&hosts[1])?;
        runtime.del(&network, &server)?;
        let after = Holdings::of(&hosts[1])?;
        ensure!(
            after.used + 1 == before.used && after.attachments.is_empty(),
            "{before:?}, then {after:?}"
        );
        ensure!(
            pods[1].addresses_in_kernel().is_err(),
            "the pod still has its interface"
        );
        Ok(())
    })
}
