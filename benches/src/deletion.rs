//! Measures the longest wait of a writer while another client removes many keys at once. That client either deletes a range, or
//! revokes the keys' lease.

use std::pin::pin;
use std::time::Duration;

use anyhow::{Result, ensure};
use proto::etcdserverpb::{DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest};
use tokio::time::{Instant, sleep};

use crate::effort::{CREATE_BYTES, Figures, SETTLE, ms};
use crate::endpoint::Connection;
use crate::goals::Metric;
use crate::load::Caller;
use crate::request::{Count, Put, fill_leased, prefix_end};

const KEYS: u64 = 300_000;
const VALUE_BYTES: usize = 256;
const PREFIX: &str = "/registry/events/";
/// Time after the reply during which the server may still be removing the keys.
const AFTERMATH: Duration = Duration::from_secs(1);
const LEASE_SECONDS: i64 = 3_600;

pub async fn run(connections: &[Connection]) -> Result<Figures> {
    let (remover, other) = (&connections[0], &connections[1]);
    let mut writer =
        Put { kv: other.kv(), prefix: "/registry/put/".into(), value_bytes: CREATE_BYTES, next: 0 };

    fill_leased(connections, PREFIX, 0..KEYS, VALUE_BYTES, 0).await?;
    let all =
        DeleteRangeRequest { key: PREFIX.into(), range_end: prefix_end(PREFIX.as_bytes()), prev_kv: false };
    let by_range = worst_wait(&mut writer, async {
        let deleted = remover.kv().delete_range(all).await?.into_inner().deleted;
        ensure!(deleted == KEYS as i64, "{deleted} of {KEYS} keys were deleted");
        Ok(())
    });
    let by_range = by_range.await?;

    // A server handles an expired lease in the same way as a revoked lease, so revoking it is enough.
    let id =
        remover.lease().lease_grant(LeaseGrantRequest { ttl: LEASE_SECONDS, id: 0 }).await?.into_inner().id;
    fill_leased(connections, PREFIX, KEYS..2 * KEYS, VALUE_BYTES, id).await?;
    let with_lease = worst_wait(&mut writer, async {
        remover.lease().lease_revoke(LeaseRevokeRequest { id }).await?;
        Ok(Count { kv: remover.kv(), prefix: PREFIX.into(), expected: 0 }.call().await?)
    });
    Ok(vec![(Metric::DeleteWorst, ms(by_range)), (Metric::RevokeWorst, ms(with_lease.await?))])
}

async fn worst_wait(writer: &mut Put, removal: impl Future<Output = Result<()>>) -> Result<Duration> {
    sleep(SETTLE).await;
    let mut removal = pin!(async {
        removal.await?;
        sleep(AFTERMATH).await;
        anyhow::Ok(())
    });
    let mut worst = Duration::ZERO;
    loop {
        let (sent, mut put) = (Instant::now(), pin!(writer.call()));
        tokio::select! {
            written = &mut put => written?,
            removed = &mut removal => {
                removed?;
                put.await?;
                return Ok(worst.max(sent.elapsed()));
            }
        }
        worst = worst.max(sent.elapsed());
    }
}
