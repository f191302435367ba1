//! An owner who gives a bucket settings of any size, in any datacenter (`accepted-fits-everywhere`).
//!
//! It does not know the limits. If an accepted setting stops a link, the checks at the end of the run fail.

use meridian_env::Random;

use crate::cluster::Cluster;
use crate::plan::pick;
use crate::requests::Request;

const BUCKET: &str = "/large-settings";
const SIZES: [usize; 5] = [1000, 120_000, 250_000, 2_000_000, 2_700_000];
/// The name of each setting, and its document, in which `TEXT` stands for the long part.
const SETTINGS: [(&str, &str); 3] = [
    (
        "cors",
        "<CORSConfiguration><CORSRule><AllowedMethod>GET</AllowedMethod><AllowedOrigin>TEXT</AllowedOrigin></CORSRule>\
         </CORSConfiguration>",
    ),
    (
        "lifecycle",
        "<LifecycleConfiguration><Rule><Filter><Prefix>TEXT</Prefix></Filter><Status>Enabled</Status><Expiration>\
         <Days>9</Days></Expiration></Rule></LifecycleConfiguration>",
    ),
    (
        "website",
        "<WebsiteConfiguration><RedirectAllRequestsTo><HostName>TEXT</HostName></RedirectAllRequestsTo>\
         </WebsiteConfiguration>",
    ),
];

/// Any request may fail.
pub async fn enlarge(cluster: &Cluster, random: &mut Random) {
    let size_bytes = *pick(random, &SIZES);
    for (name, document) in SETTINGS {
        let node = cluster.any_node(random);
        Request::s3("PUT", BUCKET).send(cluster, &node).await;
        let document = document.replace("TEXT", &"x".repeat(size_bytes));
        Request::s3("PUT", format!("{BUCKET}?{name}")).document(&document).send(cluster, &node).await;
    }
}
