//! An in-memory S3-compatible object store on loopback. Like a real one, it verifies signatures (AWS
//! Signature Version 4), checksums and the parts of multipart uploads. It also acts as the metadata service of an EC2
//! instance with a role.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest as _, Md5};
use ring::{digest, hmac};

/// Keys per list page. Kept small to exercise pagination.
const PAGE_SIZE: usize = 2;
/// The access key ID of the role, which is valid only with [`ROLE_TOKEN`].
const ROLE_KEY_ID: &str = "ASIALICTOR";
const ROLE_TOKEN: &str = "session/token";

/// An in-memory S3-compatible object store.
#[derive(Debug)]
pub struct FakeS3 {
    address: SocketAddr,
    contents: Arc<Mutex<Contents>>,
}

#[derive(Debug, Default)]
struct Contents {
    objects: BTreeMap<String, Vec<u8>>,
    /// Parts of the multipart upload in progress, by part number.
    parts: BTreeMap<u32, Vec<u8>>,
    parts_seen: usize,
}

struct Request {
    method: String,
    path: String,
    query: BTreeMap<String, String>,
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

type S3Response = (u16, String, Vec<u8>);

impl FakeS3 {
    /// Name of the only bucket.
    pub const BUCKET: &str = "backups";
    /// The only accepted access key ID.
    pub const KEY_ID: &str = "AKIDLICTOR";
    /// The secret access key.
    pub const SECRET: &str = "the/secret+of=them";
    /// The region that requests must be signed for.
    pub const REGION: &str = "eu-north-9";

    /// Starts an empty store, which serves requests until the process exits.
    pub fn start() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?;
        let contents = Arc::<Mutex<Contents>>::default();
        let shared = Arc::clone(&contents);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let shared = Arc::clone(&shared);
                // The thread exits when the client disconnects or sends a malformed request.
                thread::spawn(move || serve(&stream, &shared));
            }
        });
        Ok(Self { address, contents })
    }

    /// Returns the environment variables that point an S3 client at this store.
    pub fn env(&self) -> [(&'static str, String); 4] {
        [
            ("AWS_ACCESS_KEY_ID", Self::KEY_ID.to_owned()),
            ("AWS_SECRET_ACCESS_KEY", Self::SECRET.to_owned()),
            ("AWS_REGION", Self::REGION.to_owned()),
            ("AWS_S3_ENDPOINT", format!("http://{}", self.address)),
        ]
    }

    /// Like [`Self::env`], but the credentials are available only from the instance metadata service.
    pub fn instance_role_env(&self) -> [(&'static str, String); 3] {
        let [.., region, endpoint] = self.env();
        [
            ("AWS_EC2_METADATA_SERVICE_ENDPOINT", endpoint.1.clone()),
            region,
            endpoint,
        ]
    }

    /// Returns the keys of all objects.
    pub fn keys(&self) -> Vec<String> {
        lock(&self.contents).objects.keys().cloned().collect()
    }

    /// Returns the total number of multipart upload parts received.
    pub fn parts_seen(&self) -> usize {
        lock(&self.contents).parts_seen
    }
}

fn lock(contents: &Mutex<Contents>) -> MutexGuard<'_, Contents> {
    contents.lock().unwrap_or_else(PoisonError::into_inner)
}

fn serve(stream: &TcpStream, contents: &Mutex<Contents>) -> Result<()> {
    let mut reader = BufReader::new(stream);
    while let Some(request) = Request::read(&mut reader)? {
        let response = match request.verify() {
            _ if request.path.starts_with("/latest/") => request.instance_metadata(),
            Ok(()) => request
                .handle(&mut lock(contents))
                .unwrap_or_else(|error| error_response(400, &error.to_string())),
            Err(rejection) => rejection,
        };
        let (status, headers, body) = response;
        let head = format!(
            "HTTP/1.1 {status} X\r\n{headers}Content-Length: {}\r\n\r\n",
            body.len()
        );
        (&mut &*stream).write_all(&[head.as_bytes(), &body].concat())?;
    }
    Ok(())
}

fn error_response(status: u16, code: &str) -> S3Response {
    let text = format!("<?xml version=\"1.0\"?><Error><Code>{code}</Code><Message>No.</Message></Error>");
    (status, String::new(), text.into_bytes())
}

fn xml_response(root: &str, body: &str) -> S3Response {
    let text = format!("<{root} xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">{body}</{root}>");
    (200, String::new(), text.into_bytes())
}

impl Request {
    fn read(reader: &mut BufReader<&TcpStream>) -> Result<Option<Self>> {
        let mut first = String::new();
        if reader.read_line(&mut first)? == 0 {
            return Ok(None);
        }
        let mut fields = first.split_whitespace();
        let (method, target) = (
            fields.next().context("the request line has no method")?,
            fields.next().context("the request line has no target")?,
        );
        let mut headers = BTreeMap::new();
        loop {
            let mut line = String::new();
            reader.read_line(&mut line)?;
            let Some((name, value)) = line.split_once(':') else {
                break;
            };
            headers.insert(name.to_ascii_lowercase(), value.trim().to_owned());
        }
        let len = headers.get("content-length").map_or(Ok(0), |len| len.parse())?;
        let mut body = vec![0; len];
        reader.read_exact(&mut body)?;
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let pair = |pair: &str| {
            pair.split_once('=')
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
        };
        Ok(Some(Self {
            method: method.to_owned(),
            path: path.to_owned(),
            query: query.split('&').filter_map(pair).collect(),
            headers,
            body,
        }))
    }

    /// Verifies the request's access key ID, signature and body checksum.
    fn verify(&self) -> std::result::Result<(), S3Response> {
        let has_token = self
            .headers
            .get("x-amz-security-token")
            .is_some_and(|token| token == ROLE_TOKEN);
        let key_id = if has_token { ROLE_KEY_ID } else { FakeS3::KEY_ID };
        if !self
            .authorization("Credential")
            .is_ok_and(|found| found.starts_with(&format!("{key_id}/")))
        {
            return Err(error_response(403, "InvalidAccessKeyId"));
        }
        if !self.signature().is_ok_and(|expected| {
            self.authorization("Signature")
                .is_ok_and(|found| found == expected)
        }) {
            return Err(error_response(403, "SignatureDoesNotMatch"));
        }
        let has_md5 = self.headers.get("content-md5") == Some(&STANDARD.encode(Md5::digest(&self.body)));
        if self.method == "PUT" && !has_md5 {
            return Err(error_response(400, "BadDigest"));
        }
        Ok(())
    }

    /// Responds like version 2 of the instance metadata service.
    fn instance_metadata(&self) -> S3Response {
        let has_token = self
            .headers
            .get("x-aws-ec2-metadata-token")
            .is_some_and(|token| token == "imds");
        let body = match self
            .path
            .strip_prefix("/latest/meta-data/iam/security-credentials/")
        {
            None => "imds".to_owned(),
            Some(_) if !has_token => return error_response(401, "Unauthorized"),
            Some("") => "backup-role".to_owned(),
            Some(_) => format!(
                r#"{{"AccessKeyId":"{ROLE_KEY_ID}","SecretAccessKey":"{}","Token":"{ROLE_TOKEN}"}}"#,
                FakeS3::SECRET
            ),
        };
        (200, String::new(), body.into_bytes())
    }

    /// Returns a field of the `Authorization` header.
    fn authorization(&self, name: &str) -> Result<&str> {
        let header = self
            .headers
            .get("authorization")
            .context("the request is not signed")?;
        let mut fields = header.split([' ', ',']);
        fields
            .find_map(|field| field.strip_prefix(name)?.strip_prefix('='))
            .context("a signature field is missing")
    }

    /// Computes the expected signature of the request.
    fn signature(&self) -> Result<String> {
        let header = |name| self.headers.get(name).context("a signed header is missing");
        let (date, signed) = (header("x-amz-date")?, self.authorization("SignedHeaders")?);
        let (_, scope) = self
            .authorization("Credential")?
            .split_once('/')
            .context("the credential has no scope")?;
        let mut required = self
            .headers
            .keys()
            .filter(|name| name.starts_with("x-amz-") || *name == "host");
        ensure!(
            required.all(|name| signed.split(';').any(|signed| signed == name)),
            "a header is not signed"
        );
        ensure!(
            scope.ends_with(&format!("/{}/s3/aws4_request", FakeS3::REGION)),
            "the request is signed for another region"
        );
        let mut canonical = format!("{}\n{}\n", self.method, self.path);
        let query: Vec<_> = self
            .query
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        canonical.push_str(&query.join("&"));
        for name in signed.split(';') {
            write!(canonical, "\n{name}:{}", header(name)?)?;
        }
        write!(canonical, "\n\n{signed}\n{}", header("x-amz-content-sha256")?)?;
        let hash = hex(digest::digest(&digest::SHA256, canonical.as_bytes()).as_ref());
        let to_sign = format!("AWS4-HMAC-SHA256\n{date}\n{scope}\n{hash}");
        let mut key = format!("AWS4{}", FakeS3::SECRET).into_bytes();
        for word in scope.split('/').chain([to_sign.as_str()]) {
            let signing_key = hmac::Key::new(hmac::HMAC_SHA256, &key);
            key = hmac::sign(&signing_key, word.as_bytes()).as_ref().to_vec();
        }
        Ok(hex(&key))
    }

    fn handle(&self, contents: &mut Contents) -> Result<S3Response> {
        let path = self.path.trim_start_matches('/');
        let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
        if bucket != FakeS3::BUCKET {
            return Ok(error_response(404, "NoSuchBucket"));
        }
        let part = self.query.get("partNumber");
        Ok(match self.method.as_str() {
            "GET" if self.query.contains_key("list-type") => self.list(contents),
            "GET" => match contents.objects.get(key) {
                Some(object) => (200, String::new(), object.clone()),
                None => error_response(404, "NoSuchKey"),
            },
            "PUT" => {
                let etag = hex(&Md5::digest(&self.body));
                if let Some(part) = part {
                    contents.parts.insert(part.parse()?, self.body.clone());
                    contents.parts_seen += 1;
                } else {
                    contents.objects.insert(key.to_owned(), self.body.clone());
                }
                (200, format!("ETag: \"{etag}\"\r\n"), Vec::new())
            }
            "POST" if self.query.contains_key("uploads") => {
                xml_response("InitiateMultipartUploadResult", "<UploadId>u1</UploadId>")
            }
            "POST" => {
                let parts = std::mem::take(&mut contents.parts);
                let body = String::from_utf8(self.body.clone())?;
                for (number, part) in &parts {
                    let etag = hex(&Md5::digest(part));
                    ensure!(
                        body.contains(&format!("<PartNumber>{number}</PartNumber>")),
                        "the completion request does not list part {number}"
                    );
                    ensure!(
                        body.contains(&etag),
                        "the completion request lacks the ETag of part {number}"
                    );
                }
                let assembled = parts.into_values().flatten().collect();
                contents.objects.insert(key.to_owned(), assembled);
                xml_response("CompleteMultipartUploadResult", "<ETag>e</ETag>")
            }
            "DELETE" => {
                contents.objects.remove(key);
                (204, String::new(), Vec::new())
            }
            other => bail!("{other}"),
        })
    }

    fn list(&self, contents: &Contents) -> S3Response {
        let decoded_param = |name| {
            self.query
                .get(name)
                .cloned()
                .unwrap_or_default()
                .replace("%2F", "/")
        };
        let (prefix, after) = (decoded_param("prefix"), decoded_param("continuation-token"));
        let mut keys = contents
            .objects
            .keys()
            .filter(|key| key.starts_with(&prefix) && **key > after);
        let page: Vec<_> = keys.by_ref().take(PAGE_SIZE).collect();
        let mut body = format!("<IsTruncated>{}</IsTruncated>", keys.next().is_some());
        if let Some(last) = page.last() {
            let _ = write!(body, "<NextContinuationToken>{last}</NextContinuationToken>");
        }
        for key in page {
            let _ = write!(body, "<Contents><Key>{key}</Key><Size>1</Size></Contents>");
        }
        xml_response("ListBucketResult", &body)
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}
