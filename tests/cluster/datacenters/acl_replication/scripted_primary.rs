//! A primary that sends incomplete or invalid change sets.

use std::pin::Pin;
use std::sync::Arc;

use anyhow::Result;
use bytes::Bytes;
use lictor_peer::{AdmitError, BulkStream, ClusterId, Handler, Identity, RemotePeer, Security};
use lictor_proto::RaftId;
use lictor_proto::builtin_acl::MANAGEMENT_POLICY_ID;
use lictor_proto::v1::{
    AclChanges, AclPolicyRow, AclReplicaEnd, AclReplicaReply, AclTokenRow, DatacenterDescription,
    WanGreetingReply, WanServer,
};
use lictor_state::AclReplica;
use lictor_tests::{Server, ServerOptions, free_port};
use prost::Message as _;
use tokio::sync::watch;
use uuid::Uuid;

use super::{MANAGEMENT, NOT_REPLICATED, await_cause, await_write, secondary_hcl, write_key};
use crate::datacenters::{expect, on_loopback};
use crate::test_peer::{TestPeer, identity};

type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// A fake primary. It responds to the secondary's discovery RPCs, and sends the test's current script on each replication stream.
struct Primary {
    greeting: WanGreetingReply,
    script: watch::Receiver<Vec<u8>>,
}

impl Handler for Primary {
    fn admit(&self, _: &RemotePeer) -> Result<(), AdmitError> {
        Ok(())
    }

    fn on_raft_message(&self, _: RaftId, _: Bytes) {}

    fn on_rpc(&self, _: &Arc<RemotePeer>, _: u16, _: Bytes) -> BoxFuture<Bytes> {
        Box::pin(std::future::ready(self.greeting.encode_to_vec().into()))
    }

    fn on_bulk_stream(&self, _: &Arc<RemotePeer>, _: u16, _: Bytes, mut stream: BulkStream) -> BoxFuture<()> {
        let mut scripts = self.script.clone();
        let script = scripts.borrow_and_update().clone();
        Box::pin(async move {
            // The secondary closes the stream when it finds an error.
            let _ = stream.writer.write(&script).await;
            let closed = async { while let Ok(Some(_)) = stream.reader.read().await {} };
            tokio::select! {
                () = closed => {}
                _ = scripts.changed() => {}
            }
        })
    }

    fn on_connected(&self, _: RaftId) {}

    fn on_unreachable(&self, _: RaftId) {}
}

/// Encodes a change set with the objects `sent`, and the digest of the objects `claimed`.
fn change_set(sent: &AclChanges, claimed: &AclChanges) -> Vec<u8> {
    let mut replica = AclReplica::default();
    replica.apply(claimed.clone());
    let reply = AclReplicaReply {
        cleared_buckets: (0..=u8::MAX).collect(),
        changes: Some(sent.clone()),
        end: Some(AclReplicaEnd {
            digest: replica.digest(),
            ..AclReplicaEnd::default()
        }),
        error: None,
    };
    let len = u32::try_from(reply.encoded_len()).unwrap_or_default();
    [&len.to_le_bytes()[..], &reply.encode_to_vec()].concat()
}

fn objects(secrets: &[&str]) -> AclChanges {
    let token = |(number, secret): (u8, &&str)| {
        AclTokenRow::management(vec![number; 16].into(), (*secret).to_owned(), "", 1)
    };
    AclChanges {
        tokens: (1..).zip(secrets).map(token).collect(),
        policies: vec![AclPolicyRow {
            id: MANAGEMENT_POLICY_ID.to_vec().into(),
            name: "keys".to_owned(),
            rules: r#"key_prefix "" { policy = "write" }"#.to_owned(),
            ..AclPolicyRow::default()
        }],
        ..AclChanges::default()
    }
}

#[test]
fn partial_or_redacted_change_set_is_an_error_and_stores_nothing() -> Result<()> {
    on_loopback(&[], |_| {
        let (address, me) = (format!("127.0.0.1:{}", free_port()?), identity("scripted")?);
        let server = WanServer {
            raft_id: me.raft_id.0,
            name: me.name.clone(),
            address: address.clone(),
            ..WanServer::default()
        };
        let greeting = WanGreetingReply {
            digest: 1,
            description: Some(DatacenterDescription {
                index: 1,
                servers: vec![server],
                ..DatacenterDescription::default()
            }),
            has_leader: true,
            ..WanGreetingReply::default()
        };
        let (scripts, script) = watch::channel(Vec::new());
        let datacenter = "dc1".to_owned();
        let peer = TestPeer::new(
            Identity { datacenter, ..me },
            Security::plaintext(),
            Arc::new(Primary { greeting, script }),
        )?;
        peer.serve(ClusterId(Uuid::new_v4()), &address)?;
        let secondary = Server::launch(ServerOptions {
            hcl: format!(
                "datacenter = \"dc2\" retry_join_wan = [\"{address}\"]\n{}",
                secondary_hcl(MANAGEMENT)
            ),
            ..ServerOptions::default()
        })?;
        let (whole, twins) = (
            objects(&[MANAGEMENT, "other"]),
            objects(&[MANAGEMENT, MANAGEMENT]),
        );

        for (script, cause, text) in [
            (
                change_set(&objects(&[MANAGEMENT]), &whole),
                "other",
                "differ from those of the primary",
            ),
            (change_set(&twins, &twins), "other", "is invalid or not unique"),
            (
                change_set(&objects(&[MANAGEMENT, "<hidden>"]), &whole),
                "other",
                "differ from those of the primary",
            ),
            (u32::MAX.to_le_bytes().to_vec(), "unreachable", "is too large"),
        ] {
            scripts.send_replace(script);
            await_cause(&secondary, cause, text)?;
            expect(&write_key(&secondary, MANAGEMENT, "a")?, 403, NOT_REPLICATED)?;
        }

        scripts.send_replace(change_set(&whole, &whole));
        await_write(&secondary, MANAGEMENT, "a", 200, "true")
    })
}
