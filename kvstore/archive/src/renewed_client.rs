//! Lets the archive follow a new certificate authority of the system or of `SSL_CERT_FILE`.
//!
//! A client of `object_store` reads the authorities once and accepts no other verifier, so it is replaced when it has refused a
//! certificate. `object_store` then repeats the request.

use std::error::Error;

use futures_util::future::BoxFuture;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector as _, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use parking_lot::Mutex;

/// How rustls begins such an error, whose type is hidden inside those of other libraries.
const REFUSED_CERTIFICATE: &str = "invalid peer certificate";

#[derive(Debug)]
pub(crate) struct RenewedClient {
    options: ClientOptions,
    current: Mutex<HttpClient>,
}

impl RenewedClient {
    pub(crate) fn connect(options: &ClientOptions) -> object_store::Result<HttpClient> {
        let current = Mutex::new(ReqwestConnector::default().connect(options)?);
        Ok(HttpClient::new(Self { options: options.clone(), current }))
    }
}

impl HttpService for RenewedClient {
    fn call<'client, 'call>(&'client self, request: HttpRequest) -> BoxFuture<'call, Result<HttpResponse, HttpError>>
    where
        'client: 'call,
        Self: 'call,
    {
        let client = self.current.lock().clone();
        Box::pin(async move {
            let result = client.execute(request).await;
            if result.as_ref().is_err_and(|error| has_refused_certificate(error))
                && let Ok(renewed) = ReqwestConnector::default().connect(&self.options)
            {
                *self.current.lock() = renewed;
            }
            result
        })
    }
}

fn has_refused_certificate(error: &(dyn Error + 'static)) -> bool {
    error.to_string().contains(REFUSED_CERTIFICATE) || error.source().is_some_and(has_refused_certificate)
}
