"""Keys, handshakes, and the decision who may connect. `acl` decides what they may do then."""
