#!/usr/bin/env python3
"""Posts each event to the Slack-compatible incoming webhook in WEBHOOK_URL.

teson launch --env WEBHOOK_URL --on-event examples/on_event/chat.py train.py
"""

import html
import json
import os
import sys
import urllib.request

event = json.load(sys.stdin)
text = f"{event['run']}: {' '.join([event['event'], *event['hosts']])}: {event['message']}"
if event["count"] > 1:
    text += f" (and {event['count'] - 1} more)"
body = json.dumps({"text": html.escape(text, quote=False)}).encode()  # <!channel> stays text
headers = {"Content-Type": "application/json"}
try:
    request = urllib.request.Request(os.environ["WEBHOOK_URL"], body, headers)
    urllib.request.urlopen(request, timeout=30).close()
except Exception as error:  # Its text may quote the URL, which is a secret.
    sys.exit(f"posting to WEBHOOK_URL failed: {getattr(error, 'code', type(error).__name__)}")
