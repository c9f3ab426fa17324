<?xml version="1.0" encoding="utf-8"?>
<policy target="ACCEPT">
  <short>To Weft</short>
  <description>Forwarding to Weft's bridge. Weft admits only routed subnets, DNAT and replies.</description>
  <ingress-zone name="ANY"/>
  <egress-zone name="weft"/>
</policy>
