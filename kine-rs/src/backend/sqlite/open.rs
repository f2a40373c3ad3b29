//! Opens a database: takes its lock, checks its owner, format and integrity, builds the state, and starts the threads and
//! connections that serve it.

use super::file::{
    OpenError, Owner, check_integrity, check_not_moved, check_owner, check_whole, connect,
    connect_to_unknown, create_directory, create_file, from_sqlite, open_file,
};
use super::index::{self, image_record};
use super::integrity::{IntegrityCheck, LoadedIndex, Pages};
use super::load::{Loaded, load};
use super::lock::begin_write;
use super::options::{Durable, Options, synchronous};
use super::reader::SqliteReader;
use super::records::meta;
use super::tables::{PAGE_SIZE, create_tables};
use super::takeover::take_over;
use super::upgrade::upgrade;
use super::writer::SqliteWriter;
use crate::apply::{Identity, Term};
use crate::backend::files::lock::LockFile;
use crate::backend::{Images, Opened, new_identity};
use crate::batch::{Bucket, Location, StoredRecord};
use crate::mvcc::State;
use crate::threshold::Threshold;
use rusqlite::{Connection, OpenFlags, config::DbConfig};
use std::sync::Arc;
use std::time::Duration;

/// SQLite before 3.51.3 can corrupt a database when a WAL reset races with a checkpoint.
const SQLITE_VERSION_MIN: i32 = 3_051_003;

/// A file up to this size is checked before anything is served. A larger file is checked in the background, because reading
/// all of it would delay a restart by seconds.
const CHECK_FIRST_BYTES_MAX: Threshold = Threshold::new(64 << 20, 256 << 10);

/// Time that the writer waits for another program's transaction before it logs who holds the lock. It then keeps waiting.
const LOCK_REPORTED_AFTER: Duration = Duration::from_secs(1);

/// Names of the backend's own records: the ids of the store and of this member, and the number of starts. Each value has
/// 8 bytes, big endian.
const CLUSTER_ID: &[u8] = b"cluster_id";
pub(super) const MEMBER_ID: &[u8] = b"member_id";
const TERM: &[u8] = b"term";

/// An open database, before it serves as a store.
pub(in crate::backend) struct Database {
    pub writer: SqliteWriter,
    pub reader: Arc<SqliteReader>,
    pub state: State,
    pub identity: Identity,
    pub images: Images,
}

pub fn open(options: &Options) -> Result<Opened, OpenError> {
    let Database { writer, reader, state, identity, images } = open_database(options)?;
    Ok(Opened {
        storage: Box::new(writer),
        reader,
        state,
        identity,
        images: Some(images),
        reads: None,
        deadlines: None,
        group: None,
        metrics: None,
    })
}

pub(in crate::backend) fn open_database(options: &Options) -> Result<Database, OpenError> {
    if rusqlite::version_number() < SQLITE_VERSION_MIN {
        return Err(OpenError::Library(rusqlite::version()));
    }
    let path = &options.path;
    check_not_moved(path)?;
    create_directory(path)?;
    let lock = LockFile::acquire(path)?;
    check_whole(path)?;
    create_file(path)?;
    let failed = |error| from_sqlite(path, error);
    let file = Arc::new(open_file(path)?);
    let mut connection = connect_to_unknown(path).map_err(failed)?;
    let owner = check_owner(path, &connection)?;
    if owner == Owner::GoKine {
        drop(connection);
        take_over(path)?;
        connection = connect(path, OpenFlags::SQLITE_OPEN_READ_WRITE).map_err(failed)?;
    }
    let fresh = owner == Owner::Nobody;
    configure_writer(&connection, options, fresh).map_err(failed)?;
    let bytes = std::fs::metadata(path).map_or(0, |metadata| metadata.len());
    if fresh {
        begin_write(&connection, path, || false)
            .and_then(|()| create_tables(&connection))
            .and_then(|()| connection.execute_batch("COMMIT"))
            .map_err(failed)?;
    } else if !CHECK_FIRST_BYTES_MAX.is_exceeded(bytes) || owner == Owner::Earlier {
        check_integrity(path, &connection)?;
    }
    if owner == Owner::Earlier {
        upgrade(path, &connection)?;
    }
    let files = index::files(path, options.durable != Durable::Never);
    let Loaded { mut state, covered } = load(path, &connection, &files)?;
    let (identity, records) = identify(&connection, covered).map_err(failed)?;
    state.term = identity.term.get();
    let reader = Arc::new(SqliteReader::new(path.clone(), file.clone()).map_err(failed)?);
    let loaded = covered.map(|_| LoadedIndex { state: state.clone(), files: files.clone() });
    let pages = CHECK_FIRST_BYTES_MAX.is_exceeded(bytes).then_some(Pages);
    let check = IntegrityCheck::start(path.clone(), pages, loaded).map_err(failed)?;
    let mut writer = SqliteWriter::new(connection, options, file, lock, check).map_err(failed)?;
    writer.begin_run(records).map_err(failed)?;
    // Remove unused saved copies of the index only now, after `begin_run` has removed the record that may refer to them.
    files.tidy(covered.is_some());
    let images = Images { store: Box::new(files), covered };
    Ok(Database { writer, reader, state, identity, images })
}

fn configure_writer(connection: &Connection, options: &Options, fresh: bool) -> rusqlite::Result<()> {
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, false)?;
    if fresh {
        connection.pragma_update(None, "page_size", PAGE_SIZE)?;
    }
    connection.pragma_update_and_check(None, "journal_mode", "WAL", |_| Ok(()))?;
    connection.pragma_update(None, "synchronous", synchronous(options.durable))?;
    connection.pragma_update(None, "cache_size", -8192)?;
    connection.pragma_update(None, "temp_store", "MEMORY")?;
    connection.busy_timeout(LOCK_REPORTED_AFTER)?;
    connection.pragma_update(None, "locking_mode", "NORMAL")
}

/// Returns the store's ids, which are generated at its creation, and the records that this start must store. The term grows
/// by one with each start, as a raft member's term would with each election. If the saved copy of the index was not used, the
/// record that refers to that copy is removed. Otherwise new rows could get locations that the copy uses for other rows.
fn identify(
    connection: &Connection,
    covered: Option<Location>,
) -> rusqlite::Result<(Identity, Vec<StoredRecord>)> {
    let stored = |key| meta(connection, key).map(|value| value.map(u64::from_be_bytes));
    let identity = match (stored(CLUSTER_ID)?, stored(MEMBER_ID)?, stored(TERM)?) {
        (Some(cluster_id), Some(member_id), Some(term)) => {
            Identity { cluster_id, member_id, term: Term::new(term + 1) }
        }
        _ => new_identity(),
    };
    let numbers =
        [(CLUSTER_ID, identity.cluster_id), (MEMBER_ID, identity.member_id), (TERM, identity.term.get())];
    let number = |(key, number): (&[u8], u64)| StoredRecord {
        bucket: Bucket::Meta as i64,
        key: key.to_vec(),
        value: Some(number.to_be_bytes().to_vec()),
    };
    let records = numbers.into_iter().map(number).chain(covered.is_none().then(|| image_record(None)));
    Ok((identity, records.collect()))
}
