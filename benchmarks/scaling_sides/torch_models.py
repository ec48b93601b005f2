"""The architectures of keras_models.py in PyTorch."""

import torch
from torch import nn

from scaling_sides import workloads
from scaling_sides.workloads import CLASSES, HEADS, MLP_WIDTH, PATCH, WIDTH

# Kernel size, blocks, output channels, expansion and stride.
EFFICIENTNET_STAGES = (
    (3, 1, 16, 1, 1),
    (3, 2, 24, 6, 2),
    (5, 2, 40, 6, 2),
    (3, 3, 80, 6, 2),
    (5, 3, 112, 6, 1),
    (5, 4, 192, 6, 2),
    (3, 1, 320, 6, 1),
)
# Blocks, output channels and the first block's stride.
MOBILENET_STAGES = ((1, 64, 1), (2, 128, 2), (2, 256, 2), (6, 512, 2), (2, 1024, 2))


def build(name: str) -> nn.Module:
    torch.manual_seed(1)
    model = BUILDERS[name]().to(memory_format=torch.channels_last)
    trainable = [weight for weight in model.parameters() if weight.requires_grad]
    workloads.check_parameters(name, sum(weight.numel() for weight in trainable))
    return model


class Lambda(nn.Module):
    """A function as a layer."""

    def __init__(self, function):
        super().__init__()
        self.forward = function


class Residual(nn.Module):
    """Adds its input to the result of its layers, which it drops for some samples."""

    def __init__(self, *layers, shortcut=None, drop_rate=0.0):
        super().__init__()
        self.body = nn.Sequential(*layers)
        self.shortcut = shortcut or nn.Identity()
        self.drop_rate = drop_rate

    def forward(self, x):
        y = self.body(x)
        if self.drop_rate:
            y = y * nn.functional.dropout(torch.ones(len(x), 1, 1, 1), self.drop_rate)
        return self.shortcut(x) + y


class Gate(nn.Sequential):
    """Multiplies its input by the sigmoid of its layers' result."""

    def forward(self, x):
        return x * super().forward(x).sigmoid()


def mlp():
    blocks = [
        Residual(nn.LayerNorm(MLP_WIDTH), nn.Linear(MLP_WIDTH, MLP_WIDTH), nn.GELU())
        for _ in range(12)
    ]
    return nn.Sequential(*blocks, nn.Linear(MLP_WIDTH, workloads.MLP_CLASSES))


def channels_first():
    return Lambda(lambda images: images.permute(0, 3, 1, 2))


def conv_norm(inputs, outputs, kernel, stride=1, **options):
    conv = nn.Conv2d(inputs, outputs, kernel, stride, kernel // 2, **options)
    return nn.Sequential(conv, nn.BatchNorm2d(outputs))


def resnet50():
    """Keras's variant, with biases, and the stride in a block's first convolution."""
    relu = nn.ReLU(inplace=True)
    layers = [channels_first(), conv_norm(3, 64, 7, 2), relu, nn.MaxPool2d(3, 2, 1)]
    channels = 64
    for width, blocks, stride in ((64, 3, 1), (128, 4, 2), (256, 6, 2), (512, 3, 2)):
        for index in range(blocks):
            block = Residual(
                conv_norm(channels, width, 1, 1 if index else stride),
                relu,
                conv_norm(width, width, 3),
                relu,
                conv_norm(width, 4 * width, 1),
                shortcut=None if index else conv_norm(channels, 4 * width, 1, stride),
            )
            layers += [block, relu]
            channels = 4 * width
    head = [nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(channels, CLASSES)]
    return nn.Sequential(*layers, *head)


def inverted_bottleneck(inputs, outputs, kernel, expansion, stride):
    wide = inputs * expansion
    narrow = inputs // 4
    expand = [conv_norm(inputs, wide, 1, bias=False), nn.SiLU()] if expansion > 1 else []
    excite = [nn.Conv2d(wide, narrow, 1), nn.SiLU(), nn.Conv2d(narrow, wide, 1)]
    return nn.Sequential(
        *expand,
        conv_norm(wide, wide, kernel, stride, groups=wide, bias=False),
        nn.SiLU(),
        Gate(nn.AdaptiveAvgPool2d(1), *excite),
        conv_norm(wide, outputs, 1, bias=False),
    )


def efficientnet():
    blocks = []
    channels = 32
    for kernel, count, outputs, expansion, stride in EFFICIENTNET_STAGES:
        blocks.append(inverted_bottleneck(channels, outputs, kernel, expansion, stride))
        for _ in range(count - 1):
            block = inverted_bottleneck(outputs, outputs, kernel, expansion, 1)
            blocks.append(Residual(block, drop_rate=0.2 * len(blocks) / 16))
        channels = outputs
    stem = [channels_first(), conv_norm(3, 32, 3, 2, bias=False), nn.SiLU()]
    top = [conv_norm(channels, 1280, 1, bias=False), nn.SiLU(), nn.AdaptiveAvgPool2d(1)]
    head = [nn.Flatten(), nn.Dropout(0.2), nn.Linear(1280, CLASSES)]
    return nn.Sequential(*stem, *blocks, *top, *head)


def mobilenet():
    relu = nn.ReLU6(inplace=True)
    layers = [channels_first(), conv_norm(3, 32, 3, 2, bias=False), relu]
    channels = 32
    for blocks, outputs, stride in MOBILENET_STAGES:
        for index in range(blocks):
            depthwise = conv_norm(
                channels, channels, 3, 1 if index else stride, groups=channels, bias=False
            )
            layers += [depthwise, relu, conv_norm(channels, outputs, 1, bias=False), relu]
            channels = outputs
    head = [nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Dropout(0.001), nn.Linear(channels, CLASSES)]
    return nn.Sequential(*layers, *head)


class SelfAttention(nn.Module):
    """Multi-head attention by PyTorch's fused function."""

    def __init__(self, dropout, is_causal):
        super().__init__()
        self.project_in = nn.Linear(WIDTH, 3 * WIDTH)
        self.project_out = nn.Linear(WIDTH, WIDTH)
        self.options = {"dropout_p": dropout, "is_causal": is_causal}

    def forward(self, x):
        heads = self.project_in(x).unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        attended = nn.functional.scaled_dot_product_attention(*heads, **self.options)
        return self.project_out(attended.transpose(1, 2).flatten(2))


class AddPositions(nn.Module):
    """Adds a learned embedding of each position."""

    def __init__(self, length):
        super().__init__()
        self.positions = nn.Parameter(0.02 * torch.randn(length, WIDTH))

    def forward(self, x):
        return x + self.positions


def transformer(length, blocks, dropout, *, is_causal):
    drop = nn.Dropout(dropout)
    layers = [AddPositions(length), drop]
    for _ in range(blocks):
        feed_forward = [nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH)]
        layers.append(Residual(nn.LayerNorm(WIDTH), SelfAttention(dropout, is_causal), drop))
        layers.append(Residual(nn.LayerNorm(WIDTH), *feed_forward, drop))
    return nn.Sequential(*layers, nn.LayerNorm(WIDTH))


def vit():
    return nn.Sequential(
        channels_first(),
        nn.Conv2d(3, WIDTH, PATCH, PATCH),
        Lambda(lambda patches: patches.flatten(2).transpose(1, 2)),
        transformer((workloads.IMAGE[0] // PATCH) ** 2, 6, 0.0, is_causal=False),
        Lambda(lambda x: x.mean(1)),
        nn.Linear(WIDTH, CLASSES),
    )


def gpt2():
    embedding = nn.Embedding(workloads.VOCABULARY, WIDTH)
    head = nn.Linear(WIDTH, workloads.VOCABULARY, bias=False)
    embedding.weight = head.weight
    return nn.Sequential(embedding, transformer(workloads.TOKENS, 12, 0.1, is_causal=True), head)


class Recommender(nn.Module):
    """The tables have dense gradients, since Adam updates all rows, as it does in Keras."""

    def __init__(self):
        super().__init__()
        rows, width = workloads.TABLE_SHAPE
        self.tables = nn.ModuleList(nn.Embedding(rows, width) for _ in range(workloads.TABLES))
        self.bottom = nn.Sequential(
            nn.Linear(workloads.DENSE_FEATURES, 256), nn.ReLU(), nn.Linear(256, width), nn.ReLU()
        )
        inputs = width + (workloads.TABLES + 1) ** 2
        self.top = nn.Sequential(
            nn.Linear(inputs, 512), nn.ReLU(), nn.Linear(512, 256), nn.ReLU(), nn.Linear(256, 2)
        )

    def forward(self, dense, *ids):
        bottom = self.bottom(dense)
        embedded = [table(column) for table, column in zip(self.tables, ids, strict=True)]
        features = torch.cat([bottom[:, None], *embedded], 1)
        return self.top(torch.cat([bottom, (features @ features.mT).flatten(1)], 1))


def lstm():
    recurrent = nn.LSTM(WIDTH, WIDTH, num_layers=2, batch_first=True)
    for name, weight in recurrent.named_parameters():
        if name.startswith("bias_hh"):  # Keras has one bias for each gate, and PyTorch two
            weight.requires_grad_(False)
    return nn.Sequential(
        nn.Embedding(workloads.VOCABULARY, WIDTH),
        recurrent,
        Lambda(lambda outputs_and_state: outputs_and_state[0]),
        nn.Linear(WIDTH, workloads.VOCABULARY),
    )


BUILDERS = {
    "mlp": mlp,
    "resnet50": resnet50,
    "efficientnet": efficientnet,
    "vit": vit,
    "gpt2": gpt2,
    "recommender": Recommender,
    "mobilenet": mobilenet,
    "lstm": lstm,
}
