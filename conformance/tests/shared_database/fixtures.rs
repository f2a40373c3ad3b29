//! Tests with dumps of the tables that earlier releases have written. Every later release must be able to open them.

use std::path::Path;

use conformance::contents::contents;
use proto::etcdserverpb::auth_client::AuthClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::{
    AuthRoleGetRequest, AuthUserGetRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest,
};
use testkit::database::{Database, Engine};
use testkit::server::{Server, connect};

use crate::{flavor, increment, kv, on};

fn fixture(name: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/sql-tables-1").join(name))
        .unwrap()
}

#[tokio::test]
async fn a_dump_of_format_1_opens_with_all_its_contents() {
    for engine in Engine::each() {
        let database = Database::shared(engine);
        database.administer("CREATE DATABASE dumped").unwrap();
        database
            .sql("dumped", &fixture(if engine.is_postgres() { "postgres.sql" } else { "mysql.sql" }))
            .unwrap();
        let server = Server::start(flavor(engine), on(&database.endpoint_of("dumped"))).await.unwrap();
        assert_eq!(contents(&server.endpoint()).await.unwrap(), fixture("expected.txt"), "{engine:?}");

        let channel = connect(&server.endpoint()).await.unwrap();
        // The lease's deadline in the dump has passed. But no server has run since the dump, so the holder had no chance to renew the lease.
        let mut leases = LeaseClient::new(channel.clone());
        let look_up = LeaseTimeToLiveRequest { id: 7, keys: true };
        let lease = leases.lease_time_to_live(look_up).await.unwrap().into_inner();
        assert!(lease.ttl > 0, "{engine:?}: {lease:?}");
        assert_eq!((lease.granted_ttl, lease.keys), (86_400, vec!["/leased".into()]));
        let renewals = leases.lease_keep_alive(tokio_stream::once(LeaseKeepAliveRequest { id: 7 })).await;
        assert_eq!(renewals.unwrap().into_inner().message().await.unwrap().unwrap().ttl, 86_400);
        assert!(leases.lease_time_to_live(look_up).await.unwrap().into_inner().ttl > 80_000, "{engine:?}");
        let mut auth = AuthClient::new(channel);
        let user = auth.user_get(AuthUserGetRequest { name: "reader".into() }).await.unwrap().into_inner();
        assert_eq!(user.roles, ["readers"]);
        let role = auth.role_get(AuthRoleGetRequest { role: "readers".into() }).await.unwrap().into_inner();
        assert_eq!(role.perm[0].key, "/txn/");
        assert_eq!(increment(&mut kv(&server).await, "/compacted", 2).await.unwrap(), Some(12));
    }
}
