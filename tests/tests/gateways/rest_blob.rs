//! End-to-end tests of the blob API, which addresses each blob by a file id (fid). They cover every form of a URL,
//! stored attributes, conditional requests, invalid input, and access through other nodes and datacenters.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use meridian_tests::{Cluster, ClusterOptions, HttpResponse, Rest, Shape, wait_until};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const CROSSES: Duration = Duration::from_secs(60);

async fn dev(datacenters: u16) -> Result<Cluster> {
    Cluster::start(ClusterOptions { datacenters, ..ClusterOptions::new(Shape::Dev) }).await
}

fn rest(cluster: &Cluster, node: &str) -> Rest {
    Rest::new(&cluster.rest(node))
}

/// Assigns a fid and returns its path.
async fn assign(rest: &Rest, query: &str) -> Result<String> {
    let assigned = rest.json(&format!("/dir/assign{query}")).await?;
    ensure!(assigned["url"] == rest.address() && assigned["publicUrl"] == rest.address(), "{assigned}");
    Ok(format!("/{}", assigned["fid"].as_str().context("a fid")?))
}

async fn put(rest: &Rest, path: &str, headers: &[(&str, &str)], body: impl Into<Bytes>) -> Result<Value> {
    let response = rest.call(Method::PUT, path, headers, body).await?;
    ensure!(response.status == StatusCode::CREATED, "{path}: {} {}", response.status, response.text());
    Ok(serde_json::from_slice(&response.body)?)
}

async fn status(rest: &Rest, method: Method, path: &str, headers: &[(&str, &str)]) -> Result<u16> {
    Ok(rest.call(method, path, headers, Bytes::new()).await?.status.as_u16())
}

async fn wait_body(rest: &Rest, path: &str, body: &[u8]) -> Result<()> {
    wait_until("the blob to be readable", CROSSES, async || {
        rest.get(path).await.is_ok_and(|response| response.status == 200 && response.body == body)
    })
    .await
}

fn error(response: &HttpResponse) -> String {
    serde_json::from_slice::<Value>(&response.body).map_or_else(|_| response.text(), |json| json["error"].to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn blobs_are_written_read_and_deleted_by_every_url_form() -> Result<()> {
    let cluster = dev(1).await?;
    let a = rest(&cluster, "dc-a");
    let path = assign(&a, "").await?;
    // The Content-MD5 is that of "hello".
    let headers = [("content-type", "text/x-poem"), ("content-md5", "XUFAKrxLKna5cZ2REBfFkg==")];
    let stored = put(&a, &format!("{path}?ts=784111777"), &headers, "hello").await?;
    let etag = stored["eTag"].as_str().context("an ETag")?.to_owned();
    assert_eq!(stored, json!({ "name": "", "size": 5, "eTag": etag }));

    let (volume, rest_of) = path[1..].split_once(',').context("a comma")?;
    for form in [
        path.clone(),
        format!("{path}.jpg"),
        format!("/{volume}%2C{rest_of}"),
        format!("/{volume}/{rest_of}"),
        format!("/{volume}/{rest_of}.txt"),
        format!("/{volume}/{rest_of}/name.jpg"),
        format!("{path}?x=y"),
    ] {
        let read = a.get(&form).await?;
        assert_eq!((read.status.as_u16(), &read.body[..]), (200, &b"hello"[..]), "{form}");
        assert_eq!(read.header("content-type"), Some("text/x-poem"), "{form}");
        assert_eq!(read.header("etag"), Some(format!("\"{etag}\"").as_str()));
        assert_eq!(read.header("last-modified"), Some("Sun, 06 Nov 1994 08:49:37 GMT"));
    }
    let head = a.call(Method::HEAD, &path, &[], Bytes::new()).await?;
    assert_eq!((head.status.as_u16(), head.header("content-length"), head.body.len()), (200, Some("5"), 0));

    for (name, value, expected) in [
        ("if-none-match", format!("\"{etag}\""), 304),
        ("if-none-match", "\"other\"".to_owned(), 200),
        ("if-match", "\"other\"".to_owned(), 412),
        ("if-match", format!("\"{etag}\""), 200),
        ("if-modified-since", "Sun, 06 Nov 1994 08:49:37 GMT".to_owned(), 304),
        ("if-modified-since", "Sun, 06 Nov 1994 08:49:36 GMT".to_owned(), 200),
        ("range", "bytes=9-".to_owned(), 416),
        ("range", "rows=1-2".to_owned(), 200),
    ] {
        assert_eq!(status(&a, Method::GET, &path, &[(name, &value)]).await?, expected, "{name}: {value}");
    }
    let part = a.call(Method::GET, &path, &[("range", "bytes=1-3")], Bytes::new()).await?;
    assert_eq!((part.status.as_u16(), &part.body[..]), (206, &b"ell"[..]));
    assert_eq!(part.header("content-range"), Some("bytes 1-3/5"));

    // The parameter `dl` makes a browser download the blob as an attachment, even if no file name was stored.
    for (form, disposition) in [
        (format!("{path}?dl=true"), Some("attachment")),
        (format!("/{volume}/{rest_of}/a.txt?dl=1"), Some("attachment; filename=\"a.txt\"")),
        (path.clone(), None),
    ] {
        assert_eq!(a.get(&form).await?.header("content-disposition"), disposition, "{form}");
    }

    // Writing the same bytes again succeeds. Writing different bytes to the same fid is refused.
    put(&a, &path, &headers[..1], "hello").await?;
    let other = a.call(Method::PUT, &path, &[], "other").await?;
    assert_eq!(other.status, StatusCode::CONFLICT, "{}", other.text());
    let deleted = a.call(Method::DELETE, &path, &[], Bytes::new()).await?;
    assert_eq!((deleted.status.as_u16(), deleted.text()), (202, "{\"size\":5}".to_owned()));
    assert_eq!(status(&a, Method::GET, &path, &[]).await?, 404);
    assert_eq!(status(&a, Method::DELETE, &path, &[]).await?, 404);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn blobs_support_forms_fid_ranges_large_bodies_and_expiry() -> Result<()> {
    let cluster = dev(1).await?;
    let a = rest(&cluster, "dc-a");
    // `count=3` assigns three fids: the returned fid, and that fid with the suffixes `_1` and `_2`. The count is
    // rounded up to a power of two, here 4. So `_3` is valid too, and `_4` is the first invalid suffix.
    let assigned = a.json("/dir/assign?count=3&pretty=y").await?;
    assert_eq!(assigned["count"], 3);
    let first = assigned["fid"].as_str().context("a fid")?;
    for (index, suffix) in ["", "_1", "_2"].into_iter().enumerate() {
        put(&a, &format!("/{first}{suffix}"), &[], format!("number {index}")).await?;
    }
    for (index, suffix) in ["", "_1", "_2"].into_iter().enumerate() {
        let read = a.get(&format!("/{first}{suffix}")).await?.ok()?;
        assert_eq!(read.text(), format!("number {index}"));
        assert_eq!(read.header("content-type"), Some("application/octet-stream"));
    }
    assert_eq!(status(&a, Method::PUT, &format!("/{first}_4"), &[]).await?, 404);

    // An upload through a multipart form stores the file's name and content type.
    let path = assign(&a, "").await?;
    let form = "--X\r\ncontent-disposition: form-data; name=\"note\"\r\n\r\nno file\r\n--X\r\n\
                content-disposition: form-data; name=\"file\"; filename=\"a cat.png\"\r\n\
                content-type: image/png\r\n\r\nnot really\r\n--X--\r\n";
    let multipart = [("content-type", "multipart/form-data; boundary=X")];
    let response = a.call(Method::POST, &path, &multipart, form).await?.ok()?;
    let stored: Value = serde_json::from_slice(&response.body)?;
    assert_eq!((&stored["name"], &stored["size"]), (&json!("a cat.png"), &json!(10)));
    let read = a.get(&path).await?.ok()?;
    assert_eq!((read.text().as_str(), read.header("content-type")), ("not really", Some("image/png")));
    assert_eq!(read.header("content-disposition"), Some("inline; filename=\"a cat.png\""));
    let cut = a.call(Method::POST, &assign(&a, "").await?, &multipart, &form[..form.len() - 12]).await?;
    assert_eq!(cut.status, 400, "{}", cut.text());

    // This blob is larger than one internal read, so it is sent in pieces. Some of the ranges cross piece boundaries.
    let large: Bytes = (0..5_000_000u32).map(|i| (i % 251) as u8).collect::<Vec<_>>().into();
    let path = assign(&a, "").await?;
    put(&a, &format!("{path}?fsync=true"), &[], large.clone()).await?;
    assert_eq!(a.get(&path).await?.ok()?.body, large);
    for (from, to) in [(0, 4_999_999), (131_000, 131_200), (1_048_500, 2_100_000), (4_999_990, 4_999_999)] {
        let range = format!("bytes={from}-{to}");
        let part = a.call(Method::GET, &path, &[("range", &range)], Bytes::new()).await?.ok()?;
        assert_eq!(part.body, large.slice(from..=to), "{range}");
    }

    // Check only that a blob with a time to live can be read. Expiry is covered by unit tests, which can control the
    // clock.
    let path = assign(&a, "?ttl=1m").await?;
    put(&a, &format!("{path}?ttl=1m"), &[], "short").await?;
    assert_eq!(a.get(&path).await?.ok()?.text(), "short");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_blob_requests_are_rejected_with_the_matching_status() -> Result<()> {
    let cluster = dev(1).await?;
    let a = rest(&cluster, "dc-a");
    let path = assign(&a, "").await?;
    put(&a, &path, &[], "here").await?;
    let flipped = |text: &str| {
        let last = if text.ends_with('0') { "1" } else { "0" };
        format!("{}{last}", &text[..text.len() - 1])
    };
    for (method, path, expected) in [
        (Method::GET, flipped(&path), 404),
        (Method::DELETE, flipped(&path), 404),
        (Method::PUT, flipped(&path), 404),
        (Method::GET, "/3,zz".to_owned(), 404),
        (Method::GET, "/favicon.ico".to_owned(), 404),
        (Method::POST, "/no/such".to_owned(), 404),
        (Method::GET, "/a/b/c/d".to_owned(), 404),
        (Method::PATCH, path.clone(), 405),
        (Method::DELETE, "/dir/assign".to_owned(), 405),
        (Method::POST, "/dir/status".to_owned(), 405),
        (Method::GET, "/dir/assign?count=0".to_owned(), 400),
        (Method::GET, "/dir/assign?count=99999999".to_owned(), 400),
        (Method::GET, "/dir/assign?count=x".to_owned(), 400),
        (Method::GET, "/dir/assign?replication=1".to_owned(), 400),
        (Method::GET, "/dir/assign?ttl=3x".to_owned(), 400),
        (Method::GET, "/dir/assign?ttl=51y".to_owned(), 400),
        (Method::GET, "/dir/lookup".to_owned(), 400),
        (Method::GET, "/dir/lookup?volumeId=0".to_owned(), 400),
        (Method::GET, "/dir/lookup?volumeId=999937".to_owned(), 404),
        (Method::GET, "/vol/vacuum".to_owned(), 501),
        (Method::GET, "/col/delete?collection=x".to_owned(), 501),
    ] {
        assert_eq!(status(&a, method.clone(), &path, &[]).await?, expected, "{method} {path}");
    }
    // If a replica code can't be satisfied, the response names what is missing.
    for (query, words) in [
        ("replication=100", "other datacenters"),
        ("replication=010", "a second rack in dc-a"),
        ("replication=001", "a second node in"),
        ("dataCenter=dc-z", "a node of dc-z"),
        ("rack=nowhere", "no rack nowhere"),
        ("dataNode=nobody", "no node nobody"),
    ] {
        let response = a.get(&format!("/dir/assign?{query}")).await?;
        assert_eq!(response.status.as_u16(), 406, "{query}");
        assert!(error(&response).contains(words), "{query}: {}", error(&response));
    }
    let fresh = assign(&a, "").await?;
    let put = async |headers: &[(&str, &str)], body: Bytes| -> Result<u16> {
        Ok(a.call(Method::PUT, &fresh, headers, body).await?.status.as_u16())
    };
    let hello = || Bytes::from_static(b"hello");
    assert_eq!(put(&[("content-md5", "AAAAAAAAAAAAAAAAAAAAAA==")], hello()).await?, 400);
    assert_eq!(put(&[("content-md5", "x")], hello()).await?, 400);
    assert_eq!(put(&[("content-type", "multipart/mixed; boundary=x")], hello()).await?, 415);
    assert_eq!(put(&[("content-type", "multipart/form-data")], hello()).await?, 400);
    assert_eq!(put(&[("content-encoding", "gzip")], hello()).await?, 415);
    // If the Content-Length is too large, the blob is refused before any of its body is sent.
    let mut large = TcpStream::connect(a.address()).await?;
    let head = format!("PUT {fresh} HTTP/1.1\r\nhost: {}\r\ncontent-length: {}\r\n\r\n", a.address(), (16 << 20) + 1);
    large.write_all(head.as_bytes()).await?;
    let mut response = [0; 12];
    large.read_exact(&mut response).await?;
    assert_eq!(&response, b"HTTP/1.1 413");
    assert_eq!(status(&a, Method::GET, &fresh, &[]).await?, 404, "a refused write left something");
    assert_eq!(put(&[], vec![7; 16_000_000].into()).await?, 201);
    let json = a.call(Method::POST, "/dir/assign", &[("content-type", "application/json")], "{}").await?;
    assert_eq!(json.status.as_u16(), 415);
    let form = [("content-type", "application/x-www-form-urlencoded")];
    assert_eq!(a.call(Method::POST, "/dir/assign", &form, "count=2").await?.ok()?.status, 200);
    let long = a.call(Method::POST, "/dir/assign", &form, "x=".to_owned() + &"y".repeat(9000)).await?;
    assert_eq!(long.status.as_u16(), 413);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn lookup_and_status_responses_match_the_blob_protocol() -> Result<()> {
    let cluster = dev(1).await?;
    let a = rest(&cluster, "dc-a");
    let path = assign(&a, "").await?;
    put(&a, &path, &[], "here").await?;
    let volume = path[1..].split_once(',').context("a comma")?.0;
    let place = json!([{ "url": a.address(), "publicUrl": a.address() }]);
    for query in [format!("volumeId={volume}"), format!("fileId={}", &path[1..]), format!("volumeId={}", &path[1..])] {
        let found = a.json(&format!("/dir/lookup?{query}")).await?;
        assert_eq!(found, json!({ "volumeId": volume, "locations": place }), "{query}");
    }
    let directory = a.json("/dir/status").await?;
    let datacenter = &directory["Topology"]["DataCenters"][0];
    assert_eq!(
        (&datacenter["Id"], &datacenter["Racks"][0]["DataNodes"][0]["Url"]),
        (&json!("dc-a"), &json!(a.address()))
    );
    let volumes = a.json("/vol/status?pretty=y").await?;
    let listed =
        volumes["Volumes"]["DataCenters"]["dc-a"]["rack-1"][a.address()].as_array().context("volumes")?.clone();
    let number: u64 = volume.parse().context("a volume's number")?;
    let written = listed.iter().find(|found| found["Id"] == number).context("the volume")?;
    assert_eq!((&written["FileCount"], &written["ReadOnly"]), (&json!(1), &json!(false)), "{written}");
    assert!(a.json("/vol/grow?count=1").await?["count"].as_u64() >= Some(1));
    assert_eq!(a.json("/cluster/status").await?["Leader"], json!(a.address()));
    let pretty = a.get("/dir/lookup?pretty=y&volumeId=".to_owned().as_str()).await?.text();
    assert!(pretty.contains("\n  \"error\""), "{pretty}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn blobs_and_their_deletes_reach_every_node_and_datacenter() -> Result<()> {
    let options = ClusterOptions { datacenters: 2, nodes: 2, ..ClusterOptions::new(Shape::Dev) };
    let cluster = Cluster::start(options).await?;
    let nodes: Vec<Rest> = cluster.nodes().iter().map(|node| rest(&cluster, node)).collect();
    let (a1, a2, b1) = (&nodes[0], &nodes[1], &nodes[2]);
    let large: Bytes = vec![5; 3_000_000].into();
    for body in [Bytes::from_static(b"small"), large] {
        let path = assign(a1, "").await?;
        // A node that does not hold the volume also accepts the write.
        put(a2, &path, &[("content-type", "text/plain")], body.clone()).await?;
        for node in &nodes {
            // Before the bytes are mirrored, they are fetched from the node that has them.
            let read = node.get(&path).await?;
            assert_eq!((read.status.as_u16(), read.body == body), (200, true), "{}", node.address());
        }
        let elsewhere = b1.call(Method::PUT, &path, &[], "x").await?;
        assert_eq!(elsewhere.status, StatusCode::CONFLICT, "{}", elsewhere.text());
        // dc-b has only a mirror, so it forwards the delete to dc-a, which owns the volume. The mirror drops the blob
        // later.
        let deleted = b1.call(Method::DELETE, &path, &[], Bytes::new()).await?;
        assert_eq!(deleted.status, StatusCode::ACCEPTED, "{}", deleted.text());
        for node in [a1, a2] {
            assert_eq!(status(node, Method::GET, &path, &[]).await?, 404, "{}", node.address());
        }
        for node in &nodes[2..] {
            let gone = async || status(node, Method::GET, &path, &[]).await.is_ok_and(|status| status == 404);
            wait_until("the delete at the mirror", CROSSES, gone).await?;
        }
    }
    // An assign request that names another node in `dataNode` is redirected to that node.
    let name = cluster.nodes()[1].clone();
    let path = format!("/dir/assign?dataNode={name}&count=2");
    wait_until("gossip of the other node", CROSSES, async || {
        a1.get(&path).await.is_ok_and(|response| response.status == StatusCode::TEMPORARY_REDIRECT)
    })
    .await?;
    let sent = a1.get(&path).await?;
    let location = sent.header("location").context("a location")?.to_owned();
    let there = location.strip_prefix(&format!("http://{}", a2.address())).context("the other node")?;
    assert_eq!(a2.json(there).await?["url"], json!(a2.address()));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn blobs_are_served_by_mirrors_while_their_datacenter_is_down() -> Result<()> {
    let mut cluster = Cluster::start(ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) }).await?;
    let keys = (cluster.keys().0.to_owned(), cluster.keys().1.to_owned());
    let signed = rest(&cluster, "dc-a").signed((&keys.0, &keys.1));
    let path = assign(&signed, "").await?;
    put(&signed, &path, &[], "survives").await?;
    cluster.wait_replicated("dc-b", &[])?;
    cluster.kill("dc-a")?;
    let b = rest(&cluster, "dc-b");
    wait_body(&b, &path, b"survives").await?;
    // The delete is refused, because dc-a owns the volume and can't be reached.
    let refused = b.signed((&keys.0, &keys.1)).call(Method::DELETE, &path, &[], Bytes::new()).await?;
    assert_eq!(refused.status, StatusCode::SERVICE_UNAVAILABLE, "{}", refused.text());
    let lost = format!("/{}", "257,ffffff01020304");
    assert_eq!(status(&b, Method::GET, &lost, &[]).await?, 503, "dc-b can't know whether the blob exists");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn blob_writes_need_a_token_or_a_signature_except_in_dev_mode() -> Result<()> {
    let mut cluster = Cluster::start(ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Nodes) }).await?;
    let a = rest(&cluster, "dc-a");
    for path in ["/dir/assign", "/vol/grow"] {
        assert_eq!(status(&a, Method::GET, path, &[]).await?, 403, "{path}");
    }
    let signed = a.signed(cluster.keys());
    let assigned = signed.json("/dir/assign?count=2").await?;
    let (fid, token) = (assigned["fid"].as_str().context("a fid")?, assigned["auth"].as_str().context("a token")?);
    let (first, second) = (format!("/{fid}"), format!("/{fid}_1"));
    assert_eq!(status(&a, Method::PUT, &first, &[]).await?, 403);
    let bearer = format!("BEARER {token}");
    for wrong in ["Bearer x".to_owned(), format!("{bearer}0"), "Basic x".to_owned()] {
        assert_eq!(status(&a, Method::PUT, &first, &[("authorization", &wrong)]).await?, 403, "{wrong}");
    }
    put(&a, &first, &[("authorization", &bearer)], "by token").await?;
    put(&a, &format!("{second}?jwt={token}"), &[], "by query").await?;
    let other = signed.json("/dir/assign").await?;
    let other = format!("/{}", other["fid"].as_str().context("a fid")?);
    assert_eq!(status(&a, Method::PUT, &other, &[("authorization", &bearer)]).await?, 403, "wrong token accepted");
    put(&signed, &other, &[], "by signature").await?;
    // Reads need only the fid; deletes need the same authorisation as writes.
    assert_eq!(a.get(&other).await?.ok()?.text(), "by signature");
    assert_eq!(status(&a, Method::DELETE, &other, &[]).await?, 403);
    assert_eq!(status(&signed, Method::DELETE, &other, &[]).await?, 202);
    assert_eq!(status(&a, Method::DELETE, &second, &[("authorization", &bearer)]).await?, 202);
    // Acknowledged writes survive a kill.
    cluster.kill("dc-a")?;
    cluster.spawn("dc-a")?;
    cluster.wait_ready().await?;
    assert_eq!(a.get(&first).await?.ok()?.text(), "by token");
    assert_eq!(status(&a, Method::GET, &second, &[]).await?, 404);
    Ok(())
}

/// An uncompressed greyscale PNG with a horizontal gradient.
fn png(width: u32, height: u32) -> Vec<u8> {
    let crc = |bytes: &[u8]| {
        let step = |crc: u32, byte: &u8| {
            (0..8).fold(crc ^ u32::from(*byte), |crc, _| if crc & 1 == 1 { (crc >> 1) ^ 0xedb8_8320 } else { crc >> 1 })
        };
        !bytes.iter().fold(u32::MAX, step)
    };
    let chunk = |kind: &[u8], data: &[u8]| {
        let named = [kind, data].concat();
        [&(data.len() as u32).to_be_bytes()[..], &named, &crc(&named).to_be_bytes()].concat()
    };
    let head = [&width.to_be_bytes()[..], &height.to_be_bytes(), &[8, 0, 0, 0, 0]].concat();
    let rows: Vec<u8> = (0..height).flat_map(|_| std::iter::once(0).chain((0..width).map(|x| x as u8))).collect();
    let (mut a, mut b) = (1u32, 0u32);
    for byte in &rows {
        a = (a + u32::from(*byte)) % 65_521;
        b = (b + a) % 65_521;
    }
    let mut data = vec![0x78, 1];
    for (index, block) in rows.chunks(65_535).enumerate() {
        let last = u8::from((index + 1) * 65_535 >= rows.len());
        let length = block.len() as u16;
        data.extend([&[last][..], &length.to_le_bytes(), &(!length).to_le_bytes(), block].concat());
    }
    data.extend(((b << 16) | a).to_be_bytes());
    [&b"\x89PNG\r\n\x1a\n"[..], &chunk(b"IHDR", &head), &chunk(b"IDAT", &data), &chunk(b"IEND", &[])].concat()
}

/// Width and height in the header of a png.
fn png_sizes(bytes: &[u8]) -> Option<(u32, u32)> {
    let side = |at: usize| Some(u32::from_be_bytes(bytes.get(at..at + 4)?.try_into().ok()?));
    bytes.starts_with(b"\x89PNG").then_some((side(16)?, side(20)?))
}

#[tokio::test(flavor = "multi_thread")]
async fn images_are_resized_and_invalid_ones_rejected() -> Result<()> {
    let cluster = dev(1).await?;
    let a = rest(&cluster, "dc-a");
    let path = assign(&a, "").await?;
    put(&a, &path, &[("content-type", "image/png")], png(400, 200)).await?;
    for (query, sizes) in [
        ("width=100", (100, 50)),
        ("height=20", (40, 20)),
        ("width=100&height=100", (100, 50)),
        ("width=100&height=100&mode=fill", (100, 100)),
        ("width=4000", (400, 200)),
    ] {
        let read = a.get(&format!("{path}?{query}")).await?.ok()?;
        assert_eq!((png_sizes(&read.body), read.header("content-type")), (Some(sizes), Some("image/png")), "{query}");
        let etag = read.header("etag").context("an ETag")?.to_owned();
        let again = [("if-none-match", etag.as_str())];
        assert_eq!(status(&a, Method::GET, &format!("{path}?{query}"), &again).await?, 304, "{query}");
        assert_eq!(status(&a, Method::GET, &path, &again).await?, 200, "the original must have another ETag");
    }
    let text = assign(&a, "").await?;
    put(&a, &text, &[], "no picture").await?;
    let large = assign(&a, "").await?;
    put(&a, &large, &[], png(5000, 3000)).await?;
    let mut bomb = png(8, 8);
    bomb[16..24].copy_from_slice(&[0, 0, 0xff, 0xff, 0, 0, 0xff, 0xff]);
    let forged = assign(&a, "").await?;
    put(&a, &forged, &[], bomb).await?;
    for (path, query, expected) in [
        (&text, "width=10", 415),
        (&path, "width=x", 400),
        (&path, "width=10&mode=cut", 400),
        (&large, "width=10", 200),
        (&forged, "width=10", 415),
    ] {
        assert_eq!(status(&a, Method::GET, &format!("{path}?{query}"), &[]).await?, expected, "{path} {query}");
    }
    Ok(())
}
