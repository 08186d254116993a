"""The registry passes the conformance suite of the OCI distribution specification."""

## needs: peers/go/conformance
## test: registry_passes_the_oci_conformance_suite

import os
import subprocess

from scenarios.harness.base import PEERS, key_pair, main, start_cluster


def test() -> None:
    start_cluster(1)
    user, password = key_pair()
    settings = {
        "OCI_REGISTRY": "127.0.0.1:9000",
        "OCI_TLS": "disabled",
        "OCI_USERNAME": user,
        "OCI_PASSWORD": password,
        # The specification makes this algorithm optional, and the registry has only SHA-256.
        "OCI_DATA_SHA512": "false",
        "OCI_API_BLOBS_UPLOAD_CANCEL": "true",
        "OCI_API_BLOBS_DIGEST_HEADER": "true",
        "OCI_API_MANIFESTS_DIGEST_HEADER": "true",
    }
    subprocess.run([PEERS / "go/conformance"], env=os.environ | settings, check=True)


main(test)
