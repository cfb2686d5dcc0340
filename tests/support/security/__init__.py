"""What the attackers' tests share."""
