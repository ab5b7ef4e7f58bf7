//! The request that reverts a change. The endpoint of the change builds it, so a caller needs no rules of its own.

use serde::Serialize;
use utoipa::ToSchema;

use crate::json::Base64;

/// A request that restores the state before a change. It fails if the object has changed again.
#[derive(Debug, Serialize, ToSchema)]
pub struct UndoRequest {
    pub method: &'static str,
    /// The path, with its query.
    pub path: String,
    /// The value of the header `If-Match`.
    pub if_match: Option<String>,
    /// The body, if it is JSON.
    #[schema(value_type = Option<Object>)]
    pub json: Option<serde_json::Value>,
    /// Any other body.
    pub body_b64: Option<Base64>,
}

/// The response to a change that has no other result.
#[derive(Serialize, ToSchema)]
pub struct Undoable {
    /// Null if the change cannot be reverted.
    pub undo: Option<UndoRequest>,
}

impl UndoRequest {
    pub fn post(path: String, json: Option<serde_json::Value>) -> UndoRequest {
        UndoRequest { method: "POST", path, if_match: None, json, body_b64: None }
    }
}
