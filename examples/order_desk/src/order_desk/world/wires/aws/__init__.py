"""AWS's wire for EC2, Elastic Load Balancing v2 and Route 53, decoded and encoded by botocore's own service models."""
