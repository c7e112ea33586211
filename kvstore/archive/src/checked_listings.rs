//! Validates the storage's replies to list requests.
//!
//! `object_store` parses any XML with status 200 as an empty listing, even an error document or a proxy's maintenance
//! page. Archived sessions would then seem not to exist, so such replies are turned into errors.

use futures_util::future::BoxFuture;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};

use crate::renewed_client::RenewedClient;

/// The parameters that mark a listing: that of S3 and Google, and that of Azure.
const LIST_PARAMETERS: [&str; 2] = ["list-type=2", "comp=list"];

/// Creates HTTP clients that check listings.
#[derive(Debug)]
pub(crate) struct CheckedListings;

impl HttpConnector for CheckedListings {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(CheckingClient(RenewedClient::connect(options)?)))
    }
}

#[derive(Debug)]
struct CheckingClient(HttpClient);

impl HttpService for CheckingClient {
    fn call<'client, 'call>(&'client self, request: HttpRequest) -> BoxFuture<'call, Result<HttpResponse, HttpError>>
    where
        'client: 'call,
        Self: 'call,
    {
        let lists = request.uri().query().unwrap_or_default().split('&').any(|pair| LIST_PARAMETERS.contains(&pair));
        Box::pin(async move {
            let response = self.0.execute(request).await?;
            if !lists || !response.status().is_success() {
                return Ok(response);
            }
            let (head, body) = response.into_parts();
            let body = body.bytes().await?;
            if !is_listing(&String::from_utf8_lossy(&body)) {
                // `object_store` repeats a request that fails with this kind.
                let cause = "the storage has answered a listing with another document";
                return Err(HttpError::new_boxed(HttpErrorKind::Request, cause.into()));
            }
            Ok(HttpResponse::from_parts(head, body.into()))
        })
    }
}

/// Returns whether the root element is that of a listing, and is closed. Stores like S3 need not call it exactly `ListBucketResult`.
fn is_listing(document: &str) -> bool {
    let first_tag = document.split('<').skip(1).find(|tag| !tag.starts_with(['?', '!'])).unwrap_or_default();
    let root = first_tag.split(|c: char| c == '>' || c.is_whitespace()).next().unwrap_or_default();
    (root.contains("List") || root == "EnumerationResults") && document.contains(&format!("</{root}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_listings_are_accepted() {
        for (document, is_accepted) in [
            ("<?xml version='1.0'?>\n<ListBucketResult xmlns='x'><Name>b</Name></ListBucketResult>\n", true),
            ("\u{feff}<?xml version='1.0'?><EnumerationResults\nContainerName='c'><Blobs/></EnumerationResults>", true),
            ("<ListBucketResult><Name>b</Name>", false),
            ("<Error><ListBucketResult></ListBucketResult></Error>", false),
            ("<!DOCTYPE html><html></html>", false),
            ("", false),
        ] {
            assert_eq!(is_listing(document), is_accepted, "{document}");
        }
    }
}
