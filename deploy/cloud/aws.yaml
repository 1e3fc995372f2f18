# A site on AWS, on cheap spot instances: two balancers that share an Elastic IP, and a group that runs your application.
# AWS reclaims spot instances with two minutes' notice. scrimp then moves the requests, or the address, to the others.
#
# The guide docs/guides/aws-spot.md has the commands that store the cluster key and the reusable invitation, and create the stack.
#
# Only the balancers' role can fetch the cluster key. A backend's role can fetch the invitation, with which a machine can join and
# offer the domain. That machine also gets the site's releases, with their variables.
# So on a backend only root and scrimp reach the metadata service, which has the role's credentials. Run
# your application as another user, and not in the group scrimp.
AWSTemplateFormatVersion: "2010-09-09"
Description: Two scrimp balancers and their backends, on spot instances

Parameters:
  Install:
    Type: String
    Description: The address of install.sh of a scrimp release. A new address replaces the machines, one at a time
    AllowedPattern: https://\S+
  Domain:
    Type: String
    Description: The domain of the site
  Key:
    Type: String
    Default: /scrimp/cluster.key
    AllowedPattern: /\S+
    Description: The name of the parameter with the cluster key
  Invitation:
    Type: String
    Default: /scrimp/invitation
    AllowedPattern: /\S+
    Description: The name of the parameter with the reusable invitation
  Deployers:
    Type: String
    MinLength: 1
    Description: The public SSH keys that may deploy, exactly as in the file for `scrimp invite --deployers`
  Bucket:
    Type: String
    Description: The name of the new bucket, as in the reusable invitation
  Machines:
    Type: Number
    Default: 2
    MinValue: 1
    MaxValue: 99
    Description: The number of machines that run your application
  OnDemandBalancers:
    Type: Number
    Default: 0
    AllowedValues: [0, 1, 2]
    Description: How many of the two balancers are not spot instances. With 0, AWS may take both back at once
  Vpc:
    Type: AWS::EC2::VPC::Id
  Subnets:
    Type: List<AWS::EC2::Subnet::Id>
    Description: Public subnets, in several zones if possible
  Image:
    Type: AWS::SSM::Parameter::Value<AWS::EC2::Image::Id>
    Default: /aws/service/ami-amazon-linux-latest/al2023-ami-kernel-default-arm64
    Description: Amazon Linux for arm64, or another image that has the commands aws and nft

Resources:
  # The balancers write their addresses here, so that new machines find them. They also keep the releases here, encrypted.
  Seeds:
    Type: AWS::S3::Bucket
    DeletionPolicy: RetainExceptOnCreate
    UpdateReplacePolicy: Retain
    Properties:
      BucketName: !Ref Bucket
      PublicAccessBlockConfiguration:
        { BlockPublicAcls: true, BlockPublicPolicy: true, IgnorePublicAcls: true, RestrictPublicBuckets: true }

  # What each machine may do: read the seeds, report its start, and let you open a shell without an open port, with
  # `aws ssm start-session --target i-…`.
  Member:
    Type: AWS::IAM::ManagedPolicy
    Properties:
      Roles: [!Ref BalancerRole, !Ref BackendRole]
      PolicyDocument:
        Version: "2012-10-17"
        Statement:
          - { Effect: Allow, Action: "s3:ListBucket", Resource: !GetAtt Seeds.Arn }
          - { Effect: Allow, Action: "s3:GetObject", Resource: !Sub "${Seeds.Arn}/clusters/*/seeds/*" }
          - { Effect: Allow, Action: "cloudformation:SignalResource", Resource: !Ref "AWS::StackId" }
          - Effect: Allow
            Action:
              - "ssm:UpdateInstanceInformation"
              - "ssmmessages:CreateControlChannel"
              - "ssmmessages:CreateDataChannel"
              - "ssmmessages:OpenControlChannel"
              - "ssmmessages:OpenDataChannel"
            Resource: "*"

  BalancerRole:
    Type: AWS::IAM::Role
    Properties:
      AssumeRolePolicyDocument:
        Version: "2012-10-17"
        Statement: [{ Effect: Allow, Principal: { Service: ec2.amazonaws.com }, Action: "sts:AssumeRole" }]
      Policies:
        - PolicyName: seeds
          PolicyDocument:
            Version: "2012-10-17"
            Statement:
              - Effect: Allow
                Action: ["s3:GetObject", "s3:PutObject", "s3:DeleteObject"]
                Resource: !Sub "${Seeds.Arn}/clusters/*"
              - Effect: Allow
                Action: "ssm:GetParameter"
                Resource: !Sub "arn:${AWS::Partition}:ssm:${AWS::Region}:${AWS::AccountId}:parameter${Key}"
        - PolicyName: address
          PolicyDocument:
            Version: "2012-10-17"
            Statement:
              # AWS cannot limit this action to one address.
              - { Effect: Allow, Action: "ec2:DescribeAddresses", Resource: "*" }
              # A call needs both: this address, and a balancer of this stack as its target.
              - Effect: Allow
                Action: "ec2:AssociateAddress"
                Resource: !Sub "arn:${AWS::Partition}:ec2:${AWS::Region}:${AWS::AccountId}:elastic-ip/${Address.AllocationId}"
              - Effect: Allow
                Action: "ec2:AssociateAddress"
                Resource:
                  - !Sub "arn:${AWS::Partition}:ec2:${AWS::Region}:${AWS::AccountId}:instance/*"
                  - !Sub "arn:${AWS::Partition}:ec2:${AWS::Region}:${AWS::AccountId}:network-interface/*"
                Condition:
                  StringEquals: { "aws:ResourceTag/scrimp-balancer": !Ref "AWS::StackName" }

  BackendRole:
    Type: AWS::IAM::Role
    Properties:
      AssumeRolePolicyDocument:
        Version: "2012-10-17"
        Statement: [{ Effect: Allow, Principal: { Service: ec2.amazonaws.com }, Action: "sts:AssumeRole" }]
      Policies:
        - PolicyName: invitation
          PolicyDocument:
            Version: "2012-10-17"
            Statement:
              - Effect: Allow
                Action: "ssm:GetParameter"
                Resource: !Sub "arn:${AWS::Partition}:ssm:${AWS::Region}:${AWS::AccountId}:parameter${Invitation}"

  BalancerProfile:
    Type: AWS::IAM::InstanceProfile
    Properties: { Roles: [!Ref BalancerRole] }

  BackendProfile:
    Type: AWS::IAM::InstanceProfile
    Properties: { Roles: [!Ref BackendRole] }

  # All machines are in this group and talk to each other at port 7377.
  Cluster:
    Type: AWS::EC2::SecurityGroup
    Properties:
      GroupDescription: Machines of the scrimp cluster
      VpcId: !Ref Vpc

  Gossip:
    Type: AWS::EC2::SecurityGroupIngress
    Properties:
      { GroupId: !Ref Cluster, SourceSecurityGroupId: !Ref Cluster, IpProtocol: udp, FromPort: 7377, ToPort: 7377 }

  GossipByTcp:
    Type: AWS::EC2::SecurityGroupIngress
    Properties:
      { GroupId: !Ref Cluster, SourceSecurityGroupId: !Ref Cluster, IpProtocol: tcp, FromPort: 7377, ToPort: 7377 }

  # The ports that `port = "auto"` chooses.
  Application:
    Type: AWS::EC2::SecurityGroupIngress
    Properties:
      { GroupId: !Ref Cluster, SourceSecurityGroupId: !Ref Cluster, IpProtocol: tcp, FromPort: 20000, ToPort: 32767 }

  Web:
    Type: AWS::EC2::SecurityGroup
    Properties:
      GroupDescription: HTTP and HTTPS for everyone
      VpcId: !Ref Vpc
      SecurityGroupIngress:
        - { CidrIp: 0.0.0.0/0, IpProtocol: tcp, FromPort: 80, ToPort: 80 }
        - { CidrIp: 0.0.0.0/0, IpProtocol: tcp, FromPort: 443, ToPort: 443 }

  # The stack assigns it to no instance: a ready balancer takes it.
  Address:
    Type: AWS::EC2::EIP
    Properties: { Domain: vpc }

  Balancer:
    Type: AWS::EC2::LaunchTemplate
    Properties:
      LaunchTemplateData:
        ImageId: !Ref Image
        IamInstanceProfile: { Arn: !GetAtt BalancerProfile.Arn }
        # The standby needs a public address of its own, to reach the API of EC2 and for the other balancer's probes.
        NetworkInterfaces: [{ DeviceIndex: 0, AssociatePublicIpAddress: true, Groups: [!Ref Cluster, !Ref Web] }]
        MetadataOptions: { HttpTokens: required, HttpPutResponseHopLimit: 1 }
        TagSpecifications:
          - { ResourceType: instance, Tags: [{ Key: scrimp-balancer, Value: !Ref "AWS::StackName" }] }
          - { ResourceType: network-interface, Tags: [{ Key: scrimp-balancer, Value: !Ref "AWS::StackName" }] }
        UserData:
          Fn::Base64: !Sub |
            #!/bin/sh -e
            export AWS_DEFAULT_REGION=${AWS::Region}
            retry() { for _ in $(seq 60); do "$@" && return; sleep 5; done; return 1; }
            secret() { retry aws ssm get-parameter --name "$1" --with-decryption --query Parameter.Value --output text; }
            # CloudFormation accepts a signal only while it creates or updates the group.
            signal() {
                aws cloudformation signal-resource --stack-name ${AWS::StackName} --logical-resource-id Balancers \
                  --unique-id "$(cat /var/lib/cloud/data/instance-id)" --status "$1" || true
            }
            # A machine without scrimp would count as healthy. The group replaces one that is off.
            trap 'signal FAILURE; systemctl poweroff' EXIT
            retry curl -fsSL --max-time 60 '${Install}' -o /run/install.sh
            retry sh /run/install.sh
            umask 027
            secret ${Key} > /etc/scrimp/cluster.key
            cat > /etc/scrimp/config.toml << 'END'
            [cluster]
            seeds = ["s3://${Seeds}?region=${AWS::Region}"]
            [lb]
            allow = [{ domains = ["${Domain}"], ports = [80, 443] }]
            [lb.floating-ip]
            provider = "aws"
            address = "${Address}"
            END
            cat > /run/deployers << 'END'
            ${Deployers}
            END
            # This takes the cluster's deployers from the bucket. In a new cluster, both balancers make the same first list.
            retry scrimp init --deployers /run/deployers
            # The deploy script connects through the Session Manager. Its keys get no shell.
            mkdir -p /root/.ssh
            sed -nE 's/^(ssh|ecdsa|sk)-/restrict,command="scrimp publish" &/p' /run/deployers >> /root/.ssh/authorized_keys
            systemctl enable --now scrimp-lb
            trap - EXIT
            until scrimp healthcheck; do sleep 5; done
            signal SUCCESS

  Balancers:
    Type: AWS::AutoScaling::AutoScalingGroup
    DependsOn: Member
    CreationPolicy:
      ResourceSignal: { Count: 2, Timeout: PT20M }
    UpdatePolicy:
      AutoScalingRollingUpdate:
        MaxBatchSize: 1
        MinInstancesInService: 2
        WaitOnResourceSignals: true
        PauseTime: PT20M
        SuspendProcesses: [HealthCheck, ReplaceUnhealthy, AZRebalance, AlarmNotification, ScheduledActions]
    Properties:
      MinSize: "2"
      DesiredCapacity: "2"
      # An update needs room for one more machine.
      MaxSize: "3"
      VPCZoneIdentifier: !Ref Subnets
      CapacityRebalance: true
      MixedInstancesPolicy:
        InstancesDistribution:
          OnDemandBaseCapacity: !Ref OnDemandBalancers
          OnDemandPercentageAboveBaseCapacity: 0
          SpotAllocationStrategy: price-capacity-optimized
        LaunchTemplate:
          LaunchTemplateSpecification:
            LaunchTemplateId: !Ref Balancer
            Version: !GetAtt Balancer.LatestVersionNumber
          Overrides:
            - InstanceType: t4g.nano
            - InstanceType: t4g.micro
            - InstanceType: t4g.small
            - InstanceType: c6g.medium
            - InstanceType: c7g.medium
      Tags: [{ Key: Name, Value: !Sub "${AWS::StackName} balancer", PropagateAtLaunch: true }]

  Backend:
    Type: AWS::EC2::LaunchTemplate
    Properties:
      LaunchTemplateData:
        ImageId: !Ref Image
        IamInstanceProfile: { Arn: !GetAtt BackendProfile.Arn }
        # A backend needs a public address for its downloads, also in a subnet that assigns none.
        NetworkInterfaces: [{ DeviceIndex: 0, AssociatePublicIpAddress: true, Groups: [!Ref Cluster] }]
        # With one hop, the responses of the metadata service reach no container behind a bridge.
        MetadataOptions: { HttpTokens: required, HttpPutResponseHopLimit: 1 }
        UserData:
          Fn::Base64: !Sub |
            #!/bin/sh -e
            export AWS_DEFAULT_REGION=${AWS::Region}
            retry() { for _ in $(seq 60); do "$@" && return; sleep 5; done; return 1; }
            secret() { retry aws ssm get-parameter --name "$1" --with-decryption --query Parameter.Value --output text; }
            # CloudFormation accepts a signal only while it creates or updates the group.
            signal() {
                aws cloudformation signal-resource --stack-name ${AWS::StackName} --logical-resource-id Backends \
                  --unique-id "$(cat /var/lib/cloud/data/instance-id)" --status "$1" || true
            }
            # A machine without scrimp would count as healthy. The group replaces one that is off.
            trap 'signal FAILURE; systemctl poweroff' EXIT
            retry curl -fsSL --max-time 60 '${Install}' -o /run/install.sh
            retry sh /run/install.sh
            command -v nft || retry dnf install -y nftables
            cat > /etc/scrimp/metadata.nft << 'END'
            table ip scrimp {
              chain output {
                type filter hook output priority 0;
                ip daddr 169.254.169.254 meta skuid != { "root", "scrimp-backend" } reject
              }
            }
            END
            cat > /etc/systemd/system/scrimp-metadata.service << END
            [Unit]
            Description=limit the metadata service to root and scrimp
            After=nftables.service
            Before=network.target
            [Service]
            Type=oneshot
            RemainAfterExit=yes
            ExecStart=$(command -v nft) -f /etc/scrimp/metadata.nft
            [Install]
            WantedBy=multi-user.target
            END
            systemctl enable --now scrimp-metadata
            invitation=$(secret ${Invitation})
            # This waits until a balancer responds, and starts the service. After an error the service may still join.
            echo "$invitation" | scrimp join - || systemctl is-active scrimp-backend
            parcel=$(retry aws s3api list-objects-v2 --bucket ${Seeds} --prefix clusters/default/parcels/ \
              --query 'Contents[0].Key' --output text)
            trap - EXIT
            # A new stack has no release yet. Later, a machine counts only when it runs a site.
            until [ "$parcel" = None ] || ls /etc/scrimp/sites.d/*.toml 2> /dev/null; do sleep 5; done
            signal SUCCESS

  Backends:
    Type: AWS::AutoScaling::AutoScalingGroup
    DependsOn: Balancers
    CreationPolicy:
      ResourceSignal: { Count: !Ref Machines, Timeout: PT20M }
    UpdatePolicy:
      AutoScalingRollingUpdate:
        MaxBatchSize: 1
        MinInstancesInService: !Ref Machines
        WaitOnResourceSignals: true
        PauseTime: PT20M
        SuspendProcesses: [HealthCheck, ReplaceUnhealthy, AZRebalance, AlarmNotification, ScheduledActions]
    Properties:
      MinSize: !Ref Machines
      DesiredCapacity: !Ref Machines
      # An update needs room for one more machine, and a template cannot add numbers. No policy scales this group.
      MaxSize: "100"
      VPCZoneIdentifier: !Ref Subnets
      # Starts a new machine when AWS expects to reclaim one soon.
      CapacityRebalance: true
      MixedInstancesPolicy:
        InstancesDistribution:
          OnDemandPercentageAboveBaseCapacity: 0
          SpotAllocationStrategy: price-capacity-optimized
        LaunchTemplate:
          LaunchTemplateSpecification:
            LaunchTemplateId: !Ref Backend
            Version: !GetAtt Backend.LatestVersionNumber
          # The more types, the fewer interruptions.
          Overrides:
            - InstanceType: t4g.small
            - InstanceType: t4g.medium
            - InstanceType: m6g.medium
            - InstanceType: m7g.medium
            - InstanceType: c6g.medium
            - InstanceType: c7g.medium
      Tags: [{ Key: Name, Value: !Sub "${AWS::StackName} backend", PropagateAtLaunch: true }]

Outputs:
  Address:
    Description: The Elastic IP, for the DNS of your domain
    Value: !Ref Address
