//! Reads the data classes of key prefixes. [`nodenomad_model::class`] defines them.

use super::kv::Client;
use nodenomad_model::class::Classes;

impl Client {
    /// Returns the data classes that this client knows, without a request. After a class changes, nodes make the client
    /// fetch the classes again during its next read or write.
    pub fn classes(&self) -> Classes {
        self.0.classes()
    }
}
