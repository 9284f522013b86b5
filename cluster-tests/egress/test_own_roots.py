"""Clients that ship their own roots, with the settings that `docs/egress.md` gives for them."""

import os
from pathlib import Path

from conftest import expect, long

KEY = "sk_test_0123456789"
STRIPE = """import stripe; {setting}
stripe.api_key, stripe.api_base = os.environ['STRIPE_KEY'], 'https://api.good.test/echo'
stripe.max_network_retries = 0
try: print(stripe.Customer.create(name='a').last_response.headers.get('tidepool-effect', 'sent'))
except stripe.APIConnectionError: print('no connection')"""
HTTPLIB2 = """import httplib2; headers = {'Authorization': 'Bearer ' + os.environ['STRIPE_KEY']}
head, _ = httplib2.Http().request('https://api.good.test/echo/2', 'POST', 'a', headers)
print(head.get('tidepool-effect', 'sent'))"""
IN_THE_PROGRAM = "stripe.ca_bundle_path = os.environ['SSL_CERT_FILE']"
ADD_PATH = "import sys; sys.path.append('/sdk'); "


@long
def test_stripe_and_httplib2_keep_secrets_and_the_ledger(create, host, outside):
    host.cli("secret set STRIPE_KEY --host api.good.test", stdin=KEY)
    box = create("--allow api.good.test --secret STRIPE_KEY --writes once")
    [packages] = Path(os.environ["TIDEPOOL_TEST_OWN_ROOTS"]).glob("lib/*/site-packages")
    box.files.upload_dir(packages, "/sdk")
    unchanged, changed = (ADD_PATH + STRIPE.format(setting=s) for s in ("", IN_THE_PROGRAM))
    result = expect(box, (unchanged, "no connection"))
    assert "/etc/tidepool/egress-roots.pem" in str(result.egress) and not outside.requests

    before = host.cli(f"checkpoint list {box.id}")[-1]["id"]
    expect(box, (changed, "sent"), (HTTPLIB2, "sent"))
    box.rollback(before)
    box.exec("cat $SSL_CERT_FILE >>/sdk/stripe/data/ca-certificates.crt", check=True)
    expect(box, (unchanged, "replayed"), (HTTPLIB2, "replayed"))
    assert [r.headers["authorization"] for r in outside.requests] == [f"Bearer {KEY}"] * 2
    host.cli("secret rm STRIPE_KEY")
