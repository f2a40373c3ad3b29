//! Tests of a controller's key file against a keyring that was set back in time, or that has correctly dropped a key.

use std::fs;

use super::*;
use crate::datastore::tests::Machine;

fn rotated(keyring: &Keyring) -> Keyring {
    let mut next = keyring.clone();
    next.rotate();
    next.switch();
    next.settle();
    next
}

async fn put_secret(store: &KeyringStore, keyring: &Keyring) {
    let value = format!("k8s:enc:secretbox:v1:{}:...", keyring.writer.as_ref().unwrap());
    store.datastore.put(&format!("{SECRETS}default/login"), value.into()).await.unwrap();
}

/// Puts the keyring `stored` into the datastore. Puts the keyring `own` into the file, and notes the revision `noted` for it.
/// Returns the merged keyring.
async fn meet(
    store: &KeyringStore,
    stored: &Keyring,
    (own, noted): (&Keyring, i64),
    server: ApiServer,
) -> Keyring {
    store.datastore.delete(KEYRING).await.unwrap();
    if !stored.keys.is_empty() {
        assert!(store.replace(0, stored).await.unwrap());
    }
    fs::write(encryption_file(&store.paths), own.configuration()).unwrap();
    fs::write(store.paths.pki("encryption.revision"), noted.to_string()).unwrap();
    let keyring = store.update_file(server, None).await.unwrap().unwrap();
    assert_eq!(fs::read_to_string(encryption_file(&store.paths)).unwrap(), keyring.configuration());
    assert_eq!(store.read().await.unwrap().unwrap().0.configuration(), keyring.configuration());
    keyring
}

#[tokio::test(flavor = "multi_thread")]
async fn no_key_is_forgotten_and_no_dropped_key_returns() {
    const EARLIER: i64 = 1;
    const LATER: i64 = 1_000;
    let machine = Machine::with_keys();
    let running = machine.start(&machine.sqlite()).await.unwrap();
    let store = KeyringStore::of(&machine.paths).unwrap();
    let first = rotated(&Keyring::default());
    let second = rotated(&first);
    let third = rotated(&second);
    let [old, _, new] = [&first, &second, &third].map(|keyring| keyring.writer.clone().unwrap());

    // The datastore has lost two rotations.
    put_secret(&store, &first).await;
    for server in [ApiServer::Running, ApiServer::Stopped] {
        let mut keyring = meet(&store, &first, (&third, LATER), server).await;
        assert!(keyring.has(&old) && keyring.writer == third.writer && !keyring.is_settled());
        keyring.settle();
        assert!(keyring.is_settled() && keyring.configuration() == third.configuration());
    }
    let never_had_one = meet(&store, &Keyring::default(), (&third, LATER), ApiServer::Running).await;
    assert!(never_had_one.writer == third.writer && never_had_one.wanted == third.writer);

    // The keyring was written again after the loss, so its revision does not reveal the loss.
    assert!(meet(&store, &first, (&third, EARLIER), ApiServer::Running).await.has(&new));
    put_secret(&store, &third).await;
    let keyring = meet(&store, &first, (&third, EARLIER), ApiServer::Stopped).await;
    assert!(keyring.has(&new) && !keyring.is_settled());

    // This controller was off during two rotations.
    let keyring = meet(&store, &third, (&first, EARLIER), ApiServer::Stopped).await;
    assert!(!keyring.has(&old) && keyring.is_settled());
    running.stop().await;
}
