//! The errors of the v2 keys API. Clients recognize them by their numbers.

use axum::body::Body;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use futures_util::stream::{self, StreamExt};
use serde_json::json;
use tonic::{Code, Status};

use crate::grpc::lacks_user;

pub(super) const AUTH_IS_ON: &str = "the v2 API is refused while authentication is on: use v3";

/// What a response says about one kind of error.
struct ErrorDescription {
    number: u16,
    status: StatusCode,
    message: &'static str,
}

macro_rules! error_codes {
    ($($name:ident: $number:literal, $status:ident, $message:literal;)+) => {
        /// The kind of a [`V2Error`].
        #[derive(Clone, Copy, Debug)]
        pub(super) enum V2ErrorCode {
            $($name,)+
        }

        impl V2ErrorCode {
            fn describe(self) -> ErrorDescription {
                match self {
                    $(Self::$name => ErrorDescription {
                        number: $number,
                        status: StatusCode::$status,
                        message: $message,
                    },)+
                }
            }
        }
    };
}

error_codes! {
    KeyNotFound: 100, NOT_FOUND, "Key not found";
    CompareFailed: 101, PRECONDITION_FAILED, "Compare failed";
    NotFile: 102, FORBIDDEN, "Not a file";
    NotDirectory: 104, BAD_REQUEST, "Not a directory";
    KeyExists: 105, PRECONDITION_FAILED, "Key already exists";
    RootIsReadOnly: 107, BAD_REQUEST, "Root is read only";
    DirectoryNotEmpty: 108, FORBIDDEN, "Directory not empty";
    Unauthorized: 110, UNAUTHORIZED, "The request requires user authentication";
    PrevValueRequired: 201, BAD_REQUEST, "PrevValue is Required in POST form";
    InvalidTtl: 202, BAD_REQUEST, "The given TTL in POST form is not a number";
    InvalidIndex: 203, BAD_REQUEST, "The given index in POST form is not a number";
    InvalidField: 209, BAD_REQUEST, "Invalid field";
    InvalidForm: 210, BAD_REQUEST, "Invalid POST form";
    RefreshWithValue: 211, BAD_REQUEST, "Value provided on refresh";
    RefreshWithoutTtl: 212, BAD_REQUEST, "A TTL must be provided on refresh";
    Internal: 300, INTERNAL_SERVER_ERROR, "Raft Internal Error";
    IndexCleared: 401, BAD_REQUEST, "The event in requested index is outdated and cleared";
}

impl V2ErrorCode {
    /// Returns an error that does not depend on the state of the store.
    pub(super) fn because(self, cause: impl Into<String>) -> V2Error {
        self.at(0, cause)
    }

    /// Returns an error that the state at `index` has caused.
    pub(super) fn at(self, index: i64, cause: impl Into<String>) -> V2Error {
        V2Error { code: self, cause: cause.into(), index, is_unavailable: false }
    }
}

/// The reason why a request for keys has failed.
#[derive(Debug)]
pub(super) struct V2Error {
    code: V2ErrorCode,
    cause: String,
    index: i64,
    /// Whether another member may be able to serve the request.
    is_unavailable: bool,
}

impl V2Error {
    pub(super) fn status(&self) -> StatusCode {
        self.code.describe().status
    }
}

impl From<Status> for V2Error {
    fn from(status: Status) -> Self {
        if lacks_user(&status) {
            return V2ErrorCode::Unauthorized.because(AUTH_IS_ON);
        }
        // After status 500, Go's client tries another member. Every member would refuse an invalid
        // or oversized request, so such a request gets status 400.
        let is_final = status.code() == Code::InvalidArgument
            || status.message().starts_with("grpc: received message larger than max");
        let code = if is_final { V2ErrorCode::InvalidField } else { V2ErrorCode::Internal };
        let is_unavailable = status.code() == Code::Unavailable;
        V2Error { is_unavailable, ..code.because(status.message()) }
    }
}

impl IntoResponse for V2Error {
    fn into_response(self) -> Response {
        let ErrorDescription { number, status, message } = self.code.describe();
        let mut body = json!({ "errorCode": number, "message": message, "index": self.index });
        if !self.cause.is_empty() {
            body["cause"] = self.cause.into();
        }
        let response = super::json_response(status, self.index, format!("{body}\n").into());
        if self.is_unavailable { break_connection(response) } else { response }
    }
}

/// Returns a response that ends with a broken connection after its body.
///
/// An etcd without a quorum lets its clients time out. Patroni and python-etcd try another member
/// only after a connection error. After an error of the API, they retry on the same member.
pub(super) fn break_connection(response: Response) -> Response {
    let failure = stream::once(async {
        // This lets the connection send the body first.
        tokio::task::yield_now().await;
        Err(axum::Error::new("the member is unavailable"))
    });
    response.map(|body| Body::from_stream(body.into_data_stream().chain(failure)))
}
