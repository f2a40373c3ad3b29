//! Caches the result of an API request until a watch shows that the result may have changed.
//!
//! A watch cache can lag behind the writes of a reconciler (part). A part that must not decide on outdated facts therefore reads
//! the object from the API. The result is stored under a key with two values: the object's version in the watch cache, and the
//! number of steps that the part has finished. So the part repeats the request only after a change or a step, and not while it
//! merely waits.

use super::Memory;

pub struct Kept<K, T>(Memory<Option<(K, T)>>);

impl<K, T> Default for Kept<K, T> {
    fn default() -> Kept<K, T> {
        Kept(Memory::default())
    }
}

impl<K: PartialEq, T: Clone> Kept<K, T> {
    /// Returns the last result if it was read with this key. Otherwise runs `read`. An error is not kept.
    pub async fn get<E>(&self, key: K, read: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let last = self.0.get().as_ref().filter(|(known, _)| *known == key).map(|(_, value)| value.clone());
        if let Some(value) = last {
            return Ok(value);
        }
        let value = read.await?;
        *self.0.get() = Some((key, value.clone()));
        Ok(value)
    }
}
