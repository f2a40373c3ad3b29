//! Tests two database servers that hold the same store. Either both accept writes, or one that lacks commits replaces the other.

use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{StatusRequest, WatchCreateRequest, WatchRequest};
use testkit::database::{Database, Durable, Engine};
use testkit::server::{Server, connect};
use testkit::wait::{until, until_async};

use crate::health::readyz;
use crate::proxy::Proxy;
use crate::switchover::{demote, get, put};
use crate::{flavor, kv, on};

fn copy(name: &str, from: &Database, to: &Database) {
    to.administer(&format!("CREATE DATABASE {name}")).unwrap();
    to.sql(name, &from.dump(name).unwrap()).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_written_while_two_listed_servers_are_writable() {
    let engine = Engine::Postgres;
    let (first, second) = (Database::shared(engine), Database::start(engine, Durable::No).unwrap());
    // Two addresses of the same server must not count as two writable servers.
    let proxy = Proxy::before(first.port()).await;
    let hosts = format!("{},127.0.0.1:{},127.0.0.1:{}", first.port(), proxy.port, second.port());
    let endpoint = first.endpoint_of("rivals").replace(&first.port().to_string(), &hosts);
    first.administer("CREATE DATABASE rivals").unwrap();
    let server = Server::start(flavor(engine), on(&endpoint)).await.unwrap();
    kv(&server).await.put(put("a", "v")).await.unwrap();
    copy("rivals", first, &second);
    until("the notice", || readyz(&server).body.contains("two servers are writable").then_some(()));
    assert!(kv(&server).await.put(put("b", "v")).await.is_err());
    let log = std::cell::OnceCell::new();
    let start = Server::start_on(flavor(engine), on(&endpoint), |dir| {
        log.set(dir.join("server.log")).unwrap();
        Ok(())
    });
    let (late, ()) = tokio::join!(start, async {
        until_async("the start to wait", async || {
            std::fs::read_to_string(log.get()?).ok()?.find("two servers are writable")
        })
        .await;
        demote(&second);
    });
    let late = late.unwrap();
    until_async("a write", async || kv(&server).await.put(put("c", "v")).await.ok()).await;
    assert_eq!(
        (get(&late, "b").await.unwrap(), get(&late, "c").await.unwrap()),
        (None, Some("v".to_owned()))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_fenced_failover_all_processes_go_on_with_new_revisions_and_an_alarm() {
    for engine in [Engine::Postgres, Engine::Mariadb] {
        let (old, new) = (Database::start(engine, Durable::No).unwrap(), Database::shared(engine));
        let proxy = Proxy::before(old.port()).await;
        let fenced = |endpoint: String| {
            format!("{endpoint}{}fenced_failover=true", if endpoint.contains('?') { '&' } else { '?' })
        };
        let endpoint =
            fenced(old.endpoint_of("fenced").replace(&old.port().to_string(), &proxy.port.to_string()));
        let knowing = Server::start(flavor(engine), on(&endpoint)).await.unwrap();
        kv(&knowing).await.put(put("kept", "v")).await.unwrap();
        copy("fenced", &old, new);
        kv(&knowing).await.put(put("lost", "old")).await.unwrap();
        // This process has never seen the lost write, so it reuses the revision of that write.
        let ignorant = Server::start(flavor(engine), on(&fenced(new.endpoint_of("fenced")))).await.unwrap();
        kv(&ignorant).await.put(put("next", "new")).await.unwrap();
        let mut watches = Vec::new();
        for server in [&knowing, &ignorant] {
            let create =
                RequestUnion::CreateRequest(WatchCreateRequest { key: "lost".into(), ..Default::default() });
            let mut client = WatchClient::new(connect(&server.endpoint()).await.unwrap());
            let mut watch = client
                .watch(tokio_stream::once(WatchRequest { request_union: Some(create) }))
                .await
                .unwrap()
                .into_inner();
            assert!(watch.message().await.unwrap().unwrap().created);
            watches.push((server, watch));
        }
        proxy.lead_to(new.port());
        old.command("crash").unwrap();
        for (server, mut watch) in watches {
            let written =
                until_async("a write", async || kv(server).await.put(put("after", "v")).await.ok()).await;
            assert!((1_000_000_000..1_000_000_009).contains(&written.into_inner().header.unwrap().revision));
            assert!(watch.message().await.unwrap().unwrap().compact_revision > 3);
            for (key, value) in [("kept", Some("v")), ("lost", None), ("next", Some("new"))] {
                assert_eq!(get(server, key).await.unwrap().as_deref(), value, "{engine:?}");
            }
            let status = MaintenanceClient::new(connect(&server.endpoint()).await.unwrap())
                .status(StatusRequest {})
                .await;
            assert!(status.unwrap().get_ref().errors[0].ends_with("alarm:LOSTCOMMITS"));
            crate::upkeep::snapshot(server).await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fenced_failover_never_continues_on_a_server_that_was_seen_to_be_outdated() {
    for engine in [Engine::Postgres, Engine::Mariadb] {
        let old = Database::start(engine, Durable::Yes).unwrap();
        let new = Database::start(engine, Durable::Yes).unwrap();
        let proxy = Proxy::before(old.port()).await;
        let endpoint = old.endpoint_of("outdated").replace(&old.port().to_string(), &proxy.port.to_string());
        let separator = if endpoint.contains('?') { '&' } else { '?' };
        let server = Server::start(flavor(engine), on(&format!("{endpoint}{separator}fenced_failover=true")))
            .await
            .unwrap();
        let write = async |key| {
            until_async("a write", async || kv(&server).await.put(put(key, "v")).await.ok()).await
        };
        let fail_over = |from: &Database, to: &Database| {
            proxy.lead_to(to.port());
            from.command("stop").unwrap();
        };
        let refusal = || {
            until("the refusal", || Some(readyz(&server).body).filter(|body| body.contains("is outdated")))
        };
        write("kept").await;
        copy("outdated", &old, &new);
        write("lost").await;
        fail_over(&old, &new);
        write("after").await;

        // The failover does not keep the original primary down (fencing fails), and that server restarts.
        old.command("start").unwrap();
        fail_over(&new, &old);
        refusal();
        assert!(kv(&server).await.put(put("refused", "v")).await.is_err(), "{engine:?}");
        new.command("start").unwrap();
        fail_over(&old, &new);
        write("back").await;
        assert_eq!(get(&server, "after").await.unwrap().as_deref(), Some("v"), "{engine:?}");

        // The original primary is lost for good, and the operator follows the advice in the error message.
        old.command("start").unwrap();
        fail_over(&new, &old);
        let message = refusal();
        let remedy = message[message.find("INSERT").unwrap()..].split_inclusive(')').next().unwrap();
        old.sql("outdated", remedy).unwrap();
        write("accepted").await;
        assert_eq!(get(&server, "lost").await.unwrap().as_deref(), Some("v"), "{engine:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fenced_failover_does_not_fall_back_to_the_former_primary_among_the_listed_servers() {
    let engine = Engine::Postgres;
    let old = Database::start(engine, Durable::Yes).unwrap();
    let new = Database::start(engine, Durable::Yes).unwrap();
    let hosts = format!("{},127.0.0.1:{}", old.port(), new.port());
    let endpoint = old.endpoint_of("former").replace(&old.port().to_string(), &hosts);
    let separator = if endpoint.contains('?') { '&' } else { '?' };
    old.administer("CREATE DATABASE former").unwrap();
    new.command("stop").unwrap();
    let server = Server::start(flavor(engine), on(&format!("{endpoint}{separator}fenced_failover=true")))
        .await
        .unwrap();
    kv(&server).await.put(put("before", "v")).await.unwrap();

    // A failover that loses nothing. The two servers never run at the same time.
    let dump = old.dump("former").unwrap();
    old.command("stop").unwrap();
    new.command("start").unwrap();
    new.wait_until_ready().unwrap();
    new.administer("CREATE DATABASE filling").unwrap();
    new.sql("filling", &dump).unwrap();
    new.administer("ALTER DATABASE filling RENAME TO former").unwrap();
    until_async("a write", async || kv(&server).await.put(put("after", "v")).await.ok()).await;
    new.command("stop").unwrap();
    old.command("start").unwrap();
    let refusal = format!("the server 127.0.0.1:{} is outdated", old.port());
    until("the refusal", || readyz(&server).body.contains(&refusal).then_some(()));
    assert!(kv(&server).await.put(put("refused", "v")).await.is_err());
}
