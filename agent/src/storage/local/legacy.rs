//! Reads `local.redb`, the redb database that is format 1 of this host's state.
//!
//! Its values have the same encoding as the entries of [`PersistentState`].

use desired::local::PersistentState;
use gossip::{EndpointId, NetworkId, wire};
use redb::backends::InMemoryBackend;
use redb::{
    Database, Key, ReadTransaction, ReadableDatabase as _, ReadableTable as _, StorageBackend as _,
    TableDefinition, Value,
};

use super::format::FormatError;

/// Decodes the bytes of the database file. It works on a copy in memory, because redb writes to a
/// database that was not closed cleanly.
pub(super) fn decode(bytes: &[u8]) -> Result<PersistentState, FormatError> {
    if bytes.is_empty() {
        return Err(FormatError::Damaged("it is empty".into()));
    }
    read(bytes).map_err(|error| FormatError::Damaged(format!("{error:#}")))
}

fn read(bytes: &[u8]) -> anyhow::Result<PersistentState> {
    let copy = InMemoryBackend::new();
    copy.set_len(bytes.len() as u64)?;
    copy.write(0, bytes)?;
    // Without the integrity check, redb may panic on a damaged file.
    let database =
        Database::builder().set_check_integrity_on_open(true).create_with_backend(copy)?;
    let tables = database.begin_read()?;
    let meta = tables.open_table(META)?;
    let format = meta.get("format")?;
    anyhow::ensure!(format.is_some_and(|format| format.value() == [1]), "its format is not 1");

    let id = |bytes: &[u8]| bytes.try_into().map(EndpointId::from_bytes);
    let mut persisted = PersistentState::default();
    each_row(&tables, ENDPOINTS, |key, endpoint| {
        persisted.endpoints.insert(id(key)?, value(endpoint)?);
        Ok(())
    })?;
    each_row(&tables, ENGINES, |key, engine| {
        persisted.engines.insert(id(key)?, value(engine)?);
        Ok(())
    })?;
    each_row(&tables, DOCKER_NETWORKS, |docker_id, network| {
        persisted
            .docker_networks
            .insert(docker_id.into(), NetworkId::from_bytes(network.try_into()?));
        Ok(())
    })?;
    each_row(&tables, GIVEN, |key, path| {
        persisted.given.insert(id(key)?, path.into());
        Ok(())
    })?;
    each_row(&tables, UPLINKS, |vni, slot| {
        persisted.uplinks.insert(vni, slot);
        Ok(())
    })?;
    each_row(&tables, HELD, |port, ()| {
        persisted.held.insert(value(port)?);
        Ok(())
    })?;
    Ok(persisted)
}

fn each_row<K: Key + 'static, V: Value + 'static>(
    tables: &ReadTransaction,
    table: TableDefinition<'_, K, V>,
    mut visit: impl FnMut(K::SelfType<'_>, V::SelfType<'_>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    for row in tables.open_table(table)?.iter()? {
        let (key, value) = row?;
        visit(key.value(), value.value())?;
    }
    Ok(())
}

fn value<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, wire::DecodeError> {
    wire::decode::<T, { 64 * 1024 }>(bytes)
}

const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
const ENDPOINTS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("endpoints");
const ENGINES: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("engines");
const DOCKER_NETWORKS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("docker_networks");
const GIVEN: TableDefinition<'_, &[u8], &str> = TableDefinition::new("given");
const UPLINKS: TableDefinition<'_, u32, u16> = TableDefinition::new("uplinks");
const HELD: TableDefinition<'_, &[u8], ()> = TableDefinition::new("held");
